//! `cairn credentials`: creates the authority, the cluster's token, the sealing key and the nodes' certificates.

use std::path::{Path, PathBuf};

use cairn_drivers::storage::sealing::AgeKeys;
use cairn_model::error::{Context, Fault};
use cairn_model::io::Tokens;
use cairn_sys::access::read;
use clap::Args;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};

use crate::Failure;
use crate::units::whole;

/// Options of `cairn credentials`.
#[derive(Args)]
pub struct Credentials {
    /// Directory for the files; the authority's key there signs the certificates of further nodes
    #[arg(long, default_value = "credentials")]
    dir: PathBuf,
    /// Validity of the node's certificate in days, from 1 to 3650
    #[arg(long, default_value_t = CERTIFICATE_DAYS, value_parser = whole::<u64>("number of days", 1..=AUTHORITY_DAYS))]
    days: u64,
    /// Host names and IP addresses of the node; its files are named after the first
    #[arg(required = true)]
    hosts: Vec<String>,
}

/// Default validity of a node's certificate in days.
pub(super) const CERTIFICATE_DAYS: u64 = 730;
/// Validity of the authority's certificate in days.
const AUTHORITY_DAYS: u64 = 3_650;
/// Common name of the authority. Clients trust its key, not this name.
const AUTHORITY: &str = "Cairn authority";

impl Credentials {
    /// Creates a certificate for the node, and first the authority, the token and the sealing key if they are missing.
    pub fn run(&self) -> Result<(), Failure> {
        let at = |name: &str| self.dir.join(name);
        self.hosts.iter().try_for_each(|host| check_host(host))?;
        let first = &self.hosts[0];
        let (certificate, key) = (at(&format!("{first}.pem")), at(&format!("{first}.key")));
        for path in [&certificate, &key] {
            if path.exists() {
                let text = format!("{} already exists: remove it first to create a new one", path.display());
                return Err(Fault::new(text).into());
            }
        }
        Directory::open(&self.dir)?.issue(&self.hosts, self.days)?;
        let (token, sealing_key) = (at("token"), at("sealing-key"));
        say!("\nStart the node at {first} with");
        say!(
            "  --tls-ca {} --tls-cert {} --tls-key {} --token-file {}",
            at("ca.pem").display(),
            certificate.display(),
            key.display(),
            token.display()
        );
        say!("and give clients --tls-ca and --token-file. {} stays with you.", at("ca.key").display());
        say!("Give servers also --sealing-key {}, and keep a copy: no backup has it.", sealing_key.display());
        Ok(())
    }
}

/// A directory with a cluster's authority, its token and its sealing key.
pub(super) struct Directory<'a> {
    dir: &'a Path,
    authority: Issuer<'static, KeyPair>,
}

impl<'a> Directory<'a> {
    /// Opens the directory, and creates what it lacks.
    pub(super) fn open(dir: &'a Path) -> Result<Self, Fault> {
        cairn_sys::make_dir(dir).context(|| format!("make {}", dir.display()))?;
        let authority = Self::authority(dir)?;
        let token = dir.join("token");
        let has_token = token.exists();
        if has_token {
            read(&token)?.parse::<Tokens>().context(|| format!("read {}", token.display()))?;
        } else {
            write(&token, &format!("{}\n", random_secret()?), true)?;
        }
        let sealing_key = dir.join("sealing-key");
        if AgeKeys::create_file(&sealing_key).context(|| format!("write {}", sealing_key.display()))? {
            say!("wrote {}", sealing_key.display());
            if has_token {
                tell!("warning: this sealing key is new; if your servers already have one, put that in its place");
            }
        }
        Ok(Self { dir, authority })
    }

    /// Writes the certificate and the key of a node with these names. The files are named after the first.
    pub(super) fn issue(&self, hosts: &[String], days: u64) -> Result<(), Fault> {
        let first = &hosts[0];
        let failed = || format!("make the certificate of {first}");
        let mut params = CertificateParams::new(hosts).context(failed)?;
        params.distinguished_name.push(DnType::CommonName, first.as_str());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        valid_for(&mut params, days)?;
        let pair = KeyPair::generate().context(failed)?;
        let signed = params.signed_by(&pair, &self.authority).context(failed)?;
        write(&self.dir.join(format!("{first}.key")), &pair.serialize_pem(), true)?;
        write(&self.dir.join(format!("{first}.pem")), &signed.pem(), false)
    }

    /// The authority in the directory, created if there is none.
    fn authority(dir: &Path) -> Result<Issuer<'static, KeyPair>, Fault> {
        let (certificate, key) = (dir.join("ca.pem"), dir.join("ca.key"));
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, AUTHORITY);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let failed = || "make the authority".into();
        if certificate.exists() {
            let pair = KeyPair::from_pem(&read(&key)?).context(|| format!("read the key in {}", key.display()))?;
            return Ok(Issuer::new(params, pair));
        }
        if key.exists() {
            let text = format!(
                "{} is missing its {}: remove it to create a new authority",
                key.display(),
                certificate.display()
            );
            return Err(Fault::new(text));
        }
        valid_for(&mut params, AUTHORITY_DAYS)?;
        let pair = KeyPair::generate().context(failed)?;
        let signed = params.self_signed(&pair).context(failed)?;
        write(&key, &pair.serialize_pem(), true)?;
        write(&certificate, &signed.pem(), false)?;
        Ok(Issuer::new(params, pair))
    }
}

/// 256 random bits in hexadecimal.
pub(super) fn random_secret() -> Result<String, Fault> {
    let mut bytes = [0; 32];
    cairn_sys::client_io(None)?.rng.stream("token").fill(&mut bytes);
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Checks a host name or an IP address that becomes part of a certificate and of file names.
pub(super) fn check_host(host: &str) -> Result<(), Fault> {
    let bad = |why: &str| Err(Fault::new(format!("{host:?} is not a valid host for a certificate: {why}")));
    if let Ok(ip) = host.parse::<std::net::IpAddr>() {
        return if ip.is_unspecified() { bad("it is a wildcard address") } else { Ok(()) };
    }
    let label = |label: &str| {
        let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        !label.is_empty() && label.len() <= 63 && label.chars().all(plain)
    };
    match host {
        "ca" | "token" => bad("this file name is reserved"),
        _ if host.contains([':', '[']) => bad("give it without port and brackets"),
        _ if !host.split('.').all(label) => bad("it is neither an IP address nor a host name"),
        _ => Ok(()),
    }
}

/// Sets the validity, from a day ago because clocks differ.
fn valid_for(params: &mut CertificateParams, days: u64) -> Result<(), Fault> {
    let day = |count: u64| std::time::Duration::from_secs(count * 24 * 3600);
    let now = std::time::Duration::from_millis(cairn_sys::client_io(None)?.clock.wall().0);
    let from = date_time_ymd(1970, 1, 1) + now.saturating_sub(day(1));
    (params.not_before, params.not_after) = (from, from + day(days + 1));
    Ok(())
}

fn write(path: &Path, text: &str, secret: bool) -> Result<(), Fault> {
    cairn_sys::write_new(path, text, secret).context(|| format!("write {}", path.display()))?;
    say!("wrote {}", path.display());
    Ok(())
}
