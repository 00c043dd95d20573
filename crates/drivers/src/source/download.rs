//! Downloads over HTTP and HTTPS, with redirects and the usual proxy variables.

use std::io::{self, Read};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cairn_model::limits::FILE_PIECE_BYTES;
use cairn_sys::terminal::progress::Bar;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use super::Held;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const BODY_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Downloads into a temporary file. A server's certificate must be from an authority of the operating system.
pub fn get(url: &str, bytes_max: u64) -> io::Result<Held> {
    let roots = cairn_sys::system_authorities();
    let roots: Vec<_> = roots.iter().map(|root| Certificate::from_der(root).to_owned()).collect();
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(cairn_sys::crypto_provider())
        .root_certs(RootCerts::new_with_certs(&roots));
    let config = ureq::Agent::config_builder()
        .tls_config(tls.build())
        .user_agent(concat!("cairn/", env!("CARGO_PKG_VERSION")))
        .https_only(url.starts_with("https:"))
        .timeout_connect(Some(ANSWER_TIMEOUT))
        .timeout_recv_response(Some(ANSWER_TIMEOUT))
        .timeout_recv_body(Some(BODY_TIMEOUT));
    let mut request = config.build().new_agent().get(url);
    // The library would send a password with its percent signs.
    let authority = url.parse::<http::Uri>().ok().and_then(|url| url.authority().cloned());
    if let Some((login, _)) = authority.as_ref().and_then(|authority| authority.as_str().rsplit_once('@')) {
        let mut login: Vec<u8> = percent_encoding::percent_decode_str(login).collect();
        login.extend((!login.contains(&b':')).then_some(b':'));
        request = request.header("authorization", format!("Basic {}", BASE64_STANDARD.encode(login)));
    }
    let body = request.call().map_err(ureq::Error::into_io)?.into_body();
    let too_long = || io::Error::other(format!("it has more than {bytes_max} bytes"));
    let total = body.content_length().unwrap_or(0);
    if total > bytes_max {
        return Err(too_long());
    }
    let mut reader = body.into_reader();
    let mut held = Held::temporary()?;
    let (mut bar, mut done) = (Bar::start(), 0);
    while let bytes @ 1.. = io::copy(&mut (&mut reader).take(FILE_PIECE_BYTES as u64), &mut held.file)? {
        done += bytes;
        if done > bytes_max {
            return Err(too_long());
        }
        bar.show(done, total.max(done));
    }
    Ok(held)
}
