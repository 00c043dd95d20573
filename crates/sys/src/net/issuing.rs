//! The workers' CA, and the certificates that it issues.

use std::time::Duration;

use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::{Address, NodeId};
use cairn_model::io::Channel;
use cairn_model::io::certificates::Certificates;
use cairn_model::limits::WORKER_CERTIFICATE_TTL;
use cairn_model::time::WallTime;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData, SerialNumber, SignatureAlgorithm, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::tls::{Settings, Tls};
use super::{channel, refusing};

/// A name in every worker's certificate, for scrapers. No server has a name below `invalid` (RFC 6761).
const ANY_WORKER: &str = "worker.cairn.invalid";
/// What precedes the seed of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
const ED25519_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// A certificate is valid from this long ago, because clocks differ.
const BACKDATED: Duration = Duration::from_secs(24 * 3_600);

struct Point<'a>(&'a [u8]);

impl PublicKeyData for Point<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

fn name_of(worker: NodeId) -> String {
    format!("{worker}.{ANY_WORKER}")
}

/// Ed25519 signs deterministically, so all servers make the same certificate.
fn authority(seed: &[u8; 32]) -> Result<(CertificateParams, KeyPair), Fault> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "Cairn workers");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let key = KeyPair::try_from([&ED25519_PREFIX[..], seed].concat()).context(|| "derive the workers' CA".into())?;
    Ok((params, key))
}

impl Tls {
    /// The configuration of a worker that has yet to get its certificate. No caller accepts the one that it shows.
    #[doc(hidden)]
    pub fn uncertified(authorities: &str) -> Result<Self, Fault> {
        let (tls, _) = Self::self_signed(ANY_WORKER)?;
        tls.trust(authorities).map(|()| tls)
    }
}

impl Certificates for Tls {
    fn authorities(&self) -> Vec<Vec<u8>> {
        CertificateDer::pem_slice_iter(self.settings().authorities.as_bytes())
            .flatten()
            .map(|der| der.to_vec())
            .collect()
    }

    fn trust(&self, authorities: &str) -> Result<(), Fault> {
        let trusting = Self::trusting(authorities)?;
        for der in trusting.authorities() {
            x509_parser::parse_x509_certificate(&der).context(|| "read the certificate of a CA".into())?;
        }
        self.replace(&Self::of(Settings {
            shown: self.settings().shown.clone(),
            ..Settings::clone(&trusting.settings())
        }));
        Ok(())
    }

    fn generate_key(&self) -> Result<(Vec<u8>, String), Fault> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context(|| "make a key".into())?;
        Ok((key.public_key_raw().into(), key.serialize_pem()))
    }

    fn show(&self, certificate: &str, private_key: &str) -> Result<(), Fault> {
        self.clone().showing(certificate, private_key).map(|new| self.replace(&new))
    }

    fn worker_authority(&self, seed: &[u8; 32]) -> Result<String, Fault> {
        let (params, key) = authority(seed)?;
        Ok(params.self_signed(&key).context(|| "sign the workers' CA".into())?.pem())
    }

    fn issue(&self, seed: &[u8; 32], worker: NodeId, public_key: &[u8], now: WallTime) -> Result<String, Fault> {
        if public_key.len() != 65 || public_key[0] != 4 {
            return Err(Fault::new(format!(
                "public_key: {} bytes; an uncompressed point of P-256 has 65, and begins with 4",
                public_key.len()
            )));
        }
        let what = || format!("issue the certificate of worker {worker}");
        let mut params = CertificateParams::new([name_of(worker), ANY_WORKER.into()]).context(what)?;
        params.distinguished_name.push(DnType::CommonName, name_of(worker));
        params.serial_number = Some(SerialNumber::from([now.0, worker.0].map(u64::to_be_bytes).concat()));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let now = date_time_ymd(1970, 1, 1) + Duration::from_millis(now.0);
        params.not_before = now - BACKDATED;
        params.not_after = now + WORKER_CERTIFICATE_TTL;
        let (issuer, key) = authority(seed)?;
        Ok(params.signed_by(&Point(public_key), &Issuer::new(issuer, key)).context(what)?.pem())
    }

    fn connect_worker(&self, address: &Address, worker: NodeId, authority: &str) -> Channel {
        match Self::trusting(authority) {
            Ok(tls) => channel(address, Some((&tls.settings(), &name_of(worker))), None),
            Err(fault) => refusing(format!("the workers' CA is not valid: {fault}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_valid_for_one_worker_of_one_cluster() {
        let (tls, _) = Tls::self_signed("localhost").unwrap();
        let (public, private) = tls.generate_key().unwrap();
        let now = WallTime(crate::wall_ms());
        tls.show(&tls.issue(&[1; 32], NodeId(4), &public, now).unwrap(), &private).unwrap();
        let is_valid = |seed, name: &str| {
            tls.trust(&tls.worker_authority(&[seed; 32]).unwrap()).unwrap();
            tls.check(name).is_ok()
        };
        assert!(is_valid(1, &name_of(NodeId(4))) && is_valid(1, ANY_WORKER));
        assert!(!is_valid(2, &name_of(NodeId(4))) && !is_valid(1, &name_of(NodeId(5))) && !is_valid(1, "localhost"));
        assert!(tls.issue(&[1; 32], NodeId(4), &[], now).is_err());
    }
}
