//! Finds the certificate that expires first among those that a node relies on.

use cairn_model::time::WallTime;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::parse_x509_certificate;

/// When a certificate expires, and its description. That is empty for a node's own.
pub(super) type Expiry = (WallTime, String);

pub(super) fn not_after(certificate: &X509Certificate<'_>) -> WallTime {
    WallTime(certificate.validity().not_after.timestamp().max(0).cast_unsigned() * 1_000)
}

fn parsed<'a>(all: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    all.iter().filter_map(|der| Some(parse_x509_certificate(der).ok()?.1)).collect()
}

/// Examines a node's chain, the CA among `authorities` that has issued it, and the CAs of `clients`.
pub(super) fn first(chain: &[CertificateDer<'_>], authorities: &str, clients: &str) -> Option<Expiry> {
    let [authorities, clients] =
        [authorities, clients].map(|pem| Vec::from_iter(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten()));
    let (chain, authorities, clients) = (parsed(chain), parsed(&authorities), parsed(&clients));
    let (own, intermediates) = chain.split_first()?;
    // A CA that was renewed with its key may be in the file twice.
    let issuers = authorities.iter().filter(|authority| chain.iter().any(|it| has_issued(authority, it)));
    let issuer = issuers.max_by_key(|authority| not_after(authority));
    let named = |what: &str, it: &X509Certificate<'_>| (not_after(it), format!("{what} \"{}\"", it.subject()));
    // The node's own comes first, so it is named if several expire together.
    let all = [(not_after(own), String::new())]
        .into_iter()
        .chain(issuer.map(|it| named("the CA", it)))
        .chain(intermediates.iter().map(|it| named("the intermediate certificate", it)))
        .chain(clients.iter().map(|it| named("the clients' CA", it)));
    all.min_by_key(|(at, _)| *at)
}

/// During a replacement, two CAs may have one name. Their keys' identifiers tell them apart (RFC 5280, §4.2.1.1).
fn has_issued(authority: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    let own = authority.extensions().iter().find_map(|it| match it.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    });
    let wanted = certificate.extensions().iter().find_map(|it| match it.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0),
        _ => None,
    });
    authority.subject() == certificate.issuer() && own.zip(wanted).is_none_or(|(own, wanted)| own == wanted)
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;

    type Made = (rcgen::Certificate, Issuer<'static, KeyPair>);

    fn make(name: &str, year: i32, issuer: Option<&Made>) -> Made {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(year, 1, 1);
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().unwrap();
        let certificate = issuer.map_or_else(|| params.self_signed(&key), |it| params.signed_by(&key, &it.1));
        (certificate.unwrap(), Issuer::new(params, key))
    }

    #[test]
    fn the_earliest_of_a_chain_and_its_own_ca_is_named() {
        let named = |[root, middle, own]: [i32; 3]| {
            let root = make("root", root, None);
            let middle = make("middle", middle, Some(&root));
            let chain = [make("node", own, Some(&middle)).0.der().clone(), middle.0.der().clone()];
            // Neither of the other two has issued the chain.
            let authorities = [make("root", 2030, None).0.pem(), root.0.pem(), make("root", 2090, None).0.pem()];
            first(&chain, &authorities.concat(), "").unwrap().1
        };
        assert_eq!(named([2060, 2050, 2040]), "");
        assert_eq!(named([2060, 2040, 2050]), "the intermediate certificate \"CN=middle\"");
        assert_eq!(named([2040, 2050, 2060]), "the CA \"CN=root\"");
    }
}
