//! Simulated sealing keys. age draws its own random numbers, so a key here is a byte that is XORed with the text.

use std::sync::Mutex;

use bytes::Bytes;
use cairn_model::io::SealingKeys;
use cairn_model::proto::v1::SealedValue;

pub(crate) struct SimKeys(Mutex<Vec<u8>>);

impl Default for SimKeys {
    fn default() -> Self {
        Self(Mutex::new(vec![Self::FIRST]))
    }
}

fn xor(bytes: &[u8], key: u8) -> Bytes {
    bytes.iter().map(|byte| byte ^ key).collect()
}

impl SimKeys {
    /// The key that every host has at first.
    pub(crate) const FIRST: u8 = 1;

    /// An operator has changed the file.
    pub(crate) fn replace(&self, keys: &[u8]) {
        *self.0.lock().unwrap() = keys.into();
    }
}

impl SealingKeys for SimKeys {
    fn public_keys(&self) -> Vec<String> {
        self.0.lock().unwrap().iter().map(u8::to_string).collect()
    }

    fn seal(&self, plain: &[u8], among: &[String]) -> Option<SealedValue> {
        let key = *self.0.lock().unwrap().iter().rfind(|key| among.is_empty() || among.contains(&key.to_string()))?;
        Some(SealedValue { sealed: xor(plain, key), sealing_key: key.to_string() })
    }

    fn open(&self, value: &SealedValue) -> Option<Bytes> {
        let key = value.sealing_key.parse().ok().filter(|key| self.0.lock().unwrap().contains(key))?;
        Some(xor(&value.sealed, key))
    }
}
