//! Login tokens, and the verification of passwords, including those that etcd has hashed with bcrypt. A token
//! names a user who has logged in. It is signed with a key that all members share, so each can verify it locally.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as URL_BASE64;
use cairn_model::proto::v1::UserToken;
use cairn_model::wire::Wire as _;
use ring::hmac;

/// Whether a stored password is one that came from etcd.
pub fn is_bcrypt(hash: &str) -> bool {
    hash.is_ascii() && hash.parse::<bcrypt::HashParts>().is_ok()
}

/// Checks a password against such a hash. As in etcd, only its first 72 bytes count.
pub fn matches_bcrypt(hash: &str, password: &str) -> bool {
    bcrypt::verify(password, hash).unwrap_or(false)
}

/// Encodes and signs a login token.
pub fn sign_token(key: &[u8], token: &UserToken) -> String {
    let says = token.encode_to_vec();
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &says);
    format!("{}.{}", URL_BASE64.encode(says), URL_BASE64.encode(tag))
}

/// Verifies and decodes a login token; `None` if it is malformed, its signature is wrong, or `key` is empty.
pub fn read_token(key: &[u8], text: &str) -> Option<UserToken> {
    if key.is_empty() {
        return None;
    }
    let (says, tag) = text.split_once('.')?;
    let says = URL_BASE64.decode(says).ok()?;
    let tag = URL_BASE64.decode(tag).ok()?;
    hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), &says, &tag).ok()?;
    UserToken::decode(&*says).ok()
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use cairn_model::rules::auth::secret::{Password, SALT_BYTES};

    use super::*;

    const ROUNDS: NonZeroU32 = NonZeroU32::new(2).unwrap();

    #[test]
    fn passwords_are_known_again() {
        let text = Password::make("secret", [7; SALT_BYTES], ROUNDS).to_string();
        assert!(text.starts_with("$pbkdf2-sha256$i=2$BwcHBwcHBwcHBwcHBwcHBw$"), "{text}");
        let read = Password::read(&text).unwrap();
        assert!(read.is("secret") && !read.is("Secret") && !read.is(""));
        let other_rounds = text.replace("i=2", "i=3");
        assert!(!Password::read(&other_rounds).unwrap().is("secret"));
        for bad in [
            "",
            "secret",
            "$argon2$i=2$AA$AA",
            "$pbkdf2-sha256$i=0$AA$AA",
            "$pbkdf2-sha256$i=2$AA",
            "$pbkdf2-sha256$i=2$*$AA",
        ] {
            assert!(Password::read(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn tokens_are_what_was_signed() {
        let token = UserToken { user: "alice".into(), since: 3, end_ms: 17 };
        let text = sign_token(b"key", &token);
        assert_eq!(read_token(b"key", &text), Some(token.clone()));
        let (says, tag) = text.split_once('.').unwrap();
        let forged = URL_BASE64.encode(UserToken { user: "root".into(), ..token }.encode_to_vec());
        for bad in [format!("{forged}.{tag}"), format!("{says}."), says.into(), format!("{says}.{tag}A"), ".".into()] {
            assert_eq!(read_token(b"key", &bad), None, "{bad}");
        }
        assert_eq!(read_token(b"another", &text), None);
        assert_eq!(read_token(b"", &sign_token(b"", &UserToken::default())), None, "anybody could sign that");
    }
}
