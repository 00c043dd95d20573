//! The URL that is told of problems. Its path is often its only secret, so no text quotes that.

use http::Uri;

use crate::error::Reject;
use crate::limits::WEBHOOK_BYTES_MAX;
use crate::proto::v1::SetWebhook;

/// Checks that the URL can be called, or is empty.
pub fn check(SetWebhook { url }: &SetWebhook) -> Result<(), Reject> {
    let invalid = |why: String| Err(Reject::Invalid { field: "url".into(), why });
    if url.is_empty() {
        return Ok(());
    }
    if url.len() > WEBHOOK_BYTES_MAX {
        return invalid(format!("{} bytes; at most {WEBHOOK_BYTES_MAX}", url.len()));
    }
    let uri = url.parse::<Uri>().unwrap_or_default();
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    if !matches!(uri.scheme_str(), Some("http" | "https")) || uri.host().is_none_or(str::is_empty) {
        return invalid("it is no URL such as https://chat.example.com/hooks/abc".into());
    }
    if authority.contains('@') {
        return invalid("a user and a password are not sent; put a token into its path or its query".into());
    }
    if uri.port_u16().is_none_or(|port| port == 0) && Some(authority) != uri.host() {
        return invalid("its port is no number from 1 to 65535".into());
    }
    Ok(())
}

/// The part of a URL that may be shown, such as `https://chat.example.com`.
pub fn origin(url: &str) -> String {
    let uri = url.parse::<Uri>().unwrap_or_default();
    match (uri.scheme_str(), uri.authority()) {
        (Some(scheme), Some(authority)) => format!("{scheme}://{authority}"),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_error_and_no_origin_has_the_secret() {
        let check = |url: &str| check(&SetWebhook { url: url.into() });
        for url in ["a.test/sesame", "ftp://a.test/sesame", "https://ann:sesame@a.test", "http://a.test:70000/sesame"] {
            assert!(!check(url).unwrap_err().to_string().contains("sesame"), "{url}");
        }
        for (url, shown) in [("https://a.test/sesame", "https://a.test"), ("http://[::1]:81?sesame", "http://[::1]:81")]
        {
            assert_eq!((check(url), origin(url)), (Ok(()), shown.into()));
        }
    }
}
