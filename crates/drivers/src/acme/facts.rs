//! Reads the names and dates of a certificate, and checks that a proxy can serve it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cairn_model::limits::CERTIFICATE_BYTES_MAX;
use cairn_model::proto::v1::CertificateFacts;
use cairn_model::rules::task::cut;
use tokio_rustls::rustls::Error;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::oid_registry::OID_PKCS1_RSASSAPSS;

const ISSUER_BYTES_MAX: usize = 200;
/// The length of a line of PEM (RFC 7468, section 2).
const LINE_BYTES: usize = 64;

/// No error quotes the bytes, which are a secret.
pub(super) fn inspect(pem: &[u8]) -> Option<CertificateFacts> {
    let text = text_of(pem);
    let failed = |error| CertificateFacts { error, ..CertificateFacts::default() };
    if !text.contains("-----BEGIN ") {
        return None;
    }
    if pem.len() > CERTIFICATE_BYTES_MAX {
        return Some(failed(format!("it has {} bytes; at most {CERTIFICATE_BYTES_MAX}", pem.len())));
    }
    Some(read(&text, cairn_sys::system_authorities()).unwrap_or_else(|error| failed(error.into())))
}

fn text_of(pem: &[u8]) -> String {
    String::from_utf8_lossy(pem).replace(['\u{feff}', '\r'], "\n")
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (rest, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    rest.is_empty().then_some(certificate)
}

/// Whether a certificate names a root as its issuer. A CA may have had several keys under one name, of which a machine
/// trusts only some, so the ids of the keys must be equal, too.
fn names_root(certificate: &X509Certificate<'_>, root: &X509Certificate<'_>) -> bool {
    let wanted = certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref().map(|id| id.0),
        _ => None,
    });
    let own = root.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    });
    root.subject() == certificate.issuer() && (wanted.is_none() || wanted == own)
}

/// Checks the signatures from a certificate upwards, as far as the chain or the roots have the issuers.
fn is_signed_along<'a>(
    mut certificate: &'a X509Certificate<'a>,
    issuers: &'a [X509Certificate<'a>],
    roots: &'a [X509Certificate<'a>],
) -> bool {
    for _ in 0..=issuers.len() {
        // Clients do not check a root's own signature.
        if certificate.subject() == certificate.issuer() {
            break;
        }
        let mut named = Vec::from_iter(issuers.iter().filter(|it| it.subject() == certificate.issuer()));
        if named.is_empty() {
            named.extend(roots.iter().filter(|root| names_root(certificate, root)));
        }
        // The verifier knows only one of RSA-PSS's lengths of salt.
        let is_checkable = certificate.signature_algorithm.algorithm != OID_PKCS1_RSASSAPSS;
        if named.is_empty() || !is_checkable {
            break;
        }
        let may_have_signed = |issuer: &&X509Certificate<'_>| {
            certificate.verify_signature(Some(issuer.public_key())) != Err(X509Error::SignatureVerificationError)
        };
        match named.into_iter().find(may_have_signed) {
            Some(issuer) => certificate = issuer,
            None => return false,
        }
    }
    true
}

/// Writes out what [`inspect`] has read. A released version has also stored chains with a damaged intermediate certificate.
/// That is left out, because with it no client connects.
pub(super) fn normalize(pem: &[u8]) -> Option<String> {
    let text = text_of(pem);
    let mut normal = String::new();
    let mut write = |label: &str, der: &[u8]| {
        normal += &format!("-----BEGIN {label}-----\n");
        for line in der.chunks(LINE_BYTES / 4 * 3) {
            normal += &(STANDARD.encode(line) + "\n");
        }
        normal += &format!("-----END {label}-----\n");
    };
    for (at, der) in CertificateDer::pem_slice_iter(text.as_bytes()).enumerate() {
        let der = der.ok()?;
        if at == 0 || parse(&der).is_some() {
            write("CERTIFICATE", &der);
        }
    }
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).ok()?;
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    write(label, key.secret_der());
    Some(normal)
}

/// `roots` are the authorities that this machine trusts. A chain usually leaves out its root.
fn read(text: &str, roots: &[CertificateDer<'_>]) -> Result<CertificateFacts, &'static str> {
    // Parsers differ in which blocks they see, unless each marker has a line of its own.
    let is_marker = |line: &str| {
        let label = line.strip_prefix("-----").and_then(|rest| rest.trim_end().strip_suffix("-----"));
        label.is_some_and(|label| label.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b' '))
    };
    if !text.lines().filter(|line| line.contains("-----")).all(is_marker) {
        return Err("a BEGIN or an END does not stand alone on its line");
    }
    if text.contains("ENCRYPTED") {
        return Err("its key has a password; remove that with `openssl pkey`");
    }
    let chain = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|_| "its PEM is damaged")?;
    let leaf = chain.first().cloned().ok_or("it has no certificate")?;
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| "it has no private key")?;
    let certificate = parse(&leaf).ok_or("its certificate is damaged")?;
    let issuers = chain[1..].iter().map(parse).collect::<Option<Vec<_>>>();
    let issuers = issuers.ok_or("an intermediate certificate of its chain is damaged")?;
    // The parser of PEM passes over a block whose first line is lost, and over kinds that it does not know.
    if text.matches("CERTIFICATE-----").count() != 2 * chain.len() {
        return Err("a certificate of its chain lacks a BEGIN or an END, or is no plain CERTIFICATE");
    }
    let roots = Vec::from_iter(roots.iter().filter_map(parse));
    if !is_signed_along(&certificate, &issuers, &roots) {
        return Err("a certificate of its chain is damaged, or was not signed by the one that has its issuer's name");
    }
    let has_issuer = issuers.iter().chain([&certificate]).any(|it| it.subject() == certificate.issuer())
        || roots.iter().any(|root| names_root(&certificate, root));
    let missing_issuer = if has_issuer { String::new() } else { certificate.issuer().to_string() };
    if certificate.raw_serial().first().is_some_and(|byte| *byte >= 0x80) {
        return Err("its serial number is negative, which Traefik refuses");
    }
    let mut names = Vec::new();
    for name in certificate.subject_alternative_name().ok().flatten().iter().flat_map(|it| &it.value.general_names) {
        if let GeneralName::DNSName(name) = name {
            names.push(name.to_ascii_lowercase());
        }
    }
    if names.is_empty() {
        return Err("its first certificate has no DNS name as a subjectAltName; the site's own must come first");
    }
    // Traefik also serves a certificate for its common name, and takes a comma for the start of another name.
    let common = certificate.subject().iter_common_name().map(|name| name.as_str().unwrap_or(",").to_ascii_lowercase());
    let is_other_host = |name: &String| name.contains(['.', ',']) && !names.contains(name);
    if common.into_iter().any(|name| is_other_host(&name)) {
        return Err("its common name is not among its subjectAltNames");
    }
    if !names.iter().flat_map(|name| name.bytes()).all(|byte| byte.is_ascii_alphanumeric() || b"-_.*".contains(&byte)) {
        return Err("one of its names is no DNS name");
    }
    // Some chains end in a cross-signed root that had expired before they were issued, and that clients pass over.
    let validity = certificate.validity();
    let ends = issuers.iter().map(|issuer| issuer.validity().not_after).filter(|end| *end > validity.not_before);
    let not_after = ends.fold(validity.not_after, Ord::min);
    match CertifiedKey::from_der(chain, key, &cairn_sys::crypto_provider()) {
        Ok(_) => {}
        Err(Error::InconsistentKeys(_)) => return Err("the key is not that of its first certificate"),
        Err(_) => return Err("its key is none of RSA with 2048 to 4096 bits, P-256, P-384 and Ed25519"),
    }
    let millis = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0) * 1_000;
    Ok(CertificateFacts {
        names,
        not_before_ms: millis(validity.not_before),
        not_after_ms: millis(not_after),
        error: String::new(),
        missing_issuer: cut(&missing_issuer, ISSUER_BYTES_MAX).into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_certificate_with_its_own_key_is_usable() {
        let [one, other] = ["A.test", "b.test"].map(|name| rcgen::generate_simple_self_signed([name.into()]).unwrap());
        let facts = |text: String| inspect(text.as_bytes()).unwrap();
        let whole = one.signing_key.serialize_pem() + &one.cert.pem();
        assert_eq!(facts(format!("\u{feff}{}", whole.replace('\n', "\r\n"))).names, ["a.test"]);
        assert_eq!(facts(one.cert.pem()).error, "it has no private key");
        assert!(facts(one.cert.pem() + &other.signing_key.serialize_pem()).error.contains("is not that of"));
        assert!(facts(format!(" {}{whole}", other.cert.pem())).error.contains("alone on its line"));
        assert_eq!(inspect(b"a password"), None);
    }

    #[test]
    fn the_last_signature_is_checked_against_the_machines_roots() {
        let params = |name: &str| {
            let mut params = rcgen::CertificateParams::new(["a.test".into()]).unwrap();
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.use_authority_key_identifier_extension = true;
            params
        };
        let [root_key, other_key, middle_key, key] = [(); 4].map(|()| rcgen::KeyPair::generate().unwrap());
        let root = rcgen::CertifiedIssuer::self_signed(params("Root"), root_key).unwrap();
        let namesake = params("Root").self_signed(&other_key).unwrap();
        let middle = rcgen::CertifiedIssuer::signed_by(params("Middle"), middle_key, &root).unwrap();
        let leaf = params("a.test").signed_by(&key, &middle).unwrap().pem();
        let check = |middle: &[u8], root: &CertificateDer<'_>| {
            let middle =
                format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(middle));
            read(&format!("{leaf}{middle}{}", key.serialize_pem()), std::slice::from_ref(root)).map(drop)
        };
        assert_eq!(check(middle.der(), root.der()), Ok(()));
        assert_eq!(check(middle.der(), namesake.der()), Ok(()));
        let mut damaged = middle.der().to_vec();
        *damaged.last_mut().unwrap() ^= 1;
        assert!(check(&damaged, root.der()).unwrap_err().contains("is damaged"));
    }

    #[test]
    fn the_whole_chain_is_checked_and_only_that_is_served() {
        let [middle_key, key] = [(); 2].map(|()| rcgen::KeyPair::generate().unwrap());
        let mut middle = rcgen::CertificateParams::default();
        middle.distinguished_name.push(rcgen::DnType::CommonName, "Middle");
        let namesake = middle.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
        let middle = rcgen::CertifiedIssuer::self_signed(middle, middle_key).unwrap();
        let leaf = rcgen::CertificateParams::new(["a.test".into()]).unwrap().signed_by(&key, &middle).unwrap().pem();
        let (middle, key) = (middle.pem(), key.serialize_pem());
        let facts = |between: &str| inspect([&leaf, between, &key].concat().as_bytes()).unwrap();
        assert_eq!((facts(&middle).error, facts(&middle).missing_issuer), Default::default());
        assert_eq!((facts("").error, facts("").missing_issuer), (String::new(), "CN=Middle".into()));
        assert!(facts(&namesake).error.contains("was not signed by"));
        assert_eq!(facts(&(namesake + &middle)).error, "");

        let without_line = |lost| {
            String::from_iter(middle.split_inclusive('\n').enumerate().filter(|(at, _)| *at != lost).map(|it| it.1))
        };
        for lost in 0..middle.lines().count() {
            assert_ne!(facts(&without_line(lost)).error, "", "line {lost}");
        }
        let messy = format!("{key}subject=a\r\n{leaf}{}{middle}", without_line(3));
        assert_eq!(normalize(messy.as_bytes()).unwrap(), [leaf, middle, key].concat());
    }
}
