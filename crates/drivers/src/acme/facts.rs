//! Reads the names and dates of a certificate, and checks that a proxy can serve it.

use cairn_model::limits::CERTIFICATE_BYTES_MAX;
use cairn_model::proto::v1::CertificateFacts;
use tokio_rustls::rustls::Error;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;

/// No error quotes the bytes, which are a secret.
pub(super) fn inspect(pem: &[u8]) -> Option<CertificateFacts> {
    let text = String::from_utf8_lossy(pem).replace(['\u{feff}', '\r'], "\n");
    let failed = |error| CertificateFacts { error, ..CertificateFacts::default() };
    if !text.contains("-----BEGIN ") {
        return None;
    }
    if pem.len() > CERTIFICATE_BYTES_MAX {
        return Some(failed(format!("it has {} bytes; at most {CERTIFICATE_BYTES_MAX}", pem.len())));
    }
    Some(read(&text).unwrap_or_else(|error| failed(error.into())))
}

fn read(text: &str) -> Result<CertificateFacts, &'static str> {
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
    let (_, certificate) = x509_parser::parse_x509_certificate(&leaf).map_err(|_| "its certificate is damaged")?;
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
    let issuers = chain.iter().skip(1).filter_map(|der| x509_parser::parse_x509_certificate(der).ok());
    let ends = issuers.map(|(_, issuer)| issuer.validity().not_after).filter(|end| *end > validity.not_before);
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
}
