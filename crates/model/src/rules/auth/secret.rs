//! The stored form of a password: a PBKDF2 hash (RFC 8018) in the PHC string format.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use ring::{digest, pbkdf2};

/// The scheme identifier at the start of a stored hash.
const SCHEME: &str = "pbkdf2-sha256";
/// Lengths of the hash and the salt, in bytes.
const HASH_BYTES: usize = digest::SHA256_OUTPUT_LEN;
/// The length of the PBKDF2 salt in a new password hash.
pub const SALT_BYTES: usize = 16;

/// A password hash with its parameters.
pub struct Password {
    rounds: NonZeroU32,
    salt: Vec<u8>,
    hash: Vec<u8>,
}

impl Password {
    /// Hashes a password. Deliberately slow: each guess costs an attacker the same work.
    pub fn make(password: &str, salt: [u8; SALT_BYTES], rounds: NonZeroU32) -> Self {
        let mut hash = vec![0; HASH_BYTES];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, &salt, password.as_bytes(), &mut hash);
        Self { rounds, salt: salt.to_vec(), hash }
    }

    /// Parses a stored hash; `None` if it is malformed.
    pub fn read(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix('$')?.split('$');
        let rounds = parts.next().filter(|scheme| *scheme == SCHEME).and_then(|_| parts.next()?.strip_prefix("i="))?;
        let mut bytes = || BASE64.decode(parts.next()?).ok();
        Some(Self { rounds: rounds.parse().ok()?, salt: bytes()?, hash: bytes()? })
    }

    /// Verifies a password. As slow as hashing it.
    pub fn is(&self, password: &str) -> bool {
        let (algorithm, password) = (pbkdf2::PBKDF2_HMAC_SHA256, password.as_bytes());
        pbkdf2::verify(algorithm, self.rounds, &self.salt, password, &self.hash).is_ok()
    }
}

impl std::fmt::Display for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (salt, hash) = (BASE64.encode(&self.salt), BASE64.encode(&self.hash));
        write!(f, "${SCHEME}$i={}${salt}${hash}", self.rounds)
    }
}
