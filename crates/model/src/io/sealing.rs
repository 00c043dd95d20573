//! The keys with which servers seal and open secrets.

use bytes::Bytes;

use crate::proto::v1::SealedValue;

/// A server's sealing keys, which may change while it runs. No error quotes a key or a value.
pub trait SealingKeys: Send + Sync + 'static {
    /// The public halves of the keys, with the newest last.
    fn public_keys(&self) -> Vec<String>;

    /// Encrypts to the newest key that is `among` these, or to the newest of all if that is empty. `None` if there is
    /// no such key.
    fn seal(&self, plain: &[u8], among: &[String]) -> Option<SealedValue>;

    /// Decrypts. `None` if the key is not here, or does not open the value.
    fn open(&self, value: &SealedValue) -> Option<Bytes>;

    /// Why the keys could not be read the last time. A restart would lose them.
    fn error(&self) -> Option<String> {
        None
    }
}
