//! Files in the age format (age-encryption.org/v1), with X25519 keys.

use std::io::{self, Read, Write};
use std::path::Path;

use age::stream::StreamWriter;
use age::x25519::Identity;
use age::{DecryptError, Decryptor, Encryptor};
use cairn_sys::text::read_text;

use super::user_files::{NewFile, open};

/// How every age file begins.
const MAGIC: &[u8] = b"age-encryption.org/";

/// A public key.
#[expect(deprecated, reason = "X25519 is not post-quantum, but users' keys and earlier releases have it")]
pub type Recipient = age::x25519::Recipient;

/// Generates a private key.
#[expect(deprecated, reason = "X25519 is not post-quantum, but users' keys and earlier releases have it")]
pub fn generate_identity() -> Identity {
    Identity::generate()
}

/// Parses a public key.
pub fn recipient(text: &str) -> Result<Recipient, String> {
    match text.starts_with("AGE-SECRET-KEY") {
        true => Err("this is a private key; give its public key, which `age-keygen -y` prints".into()),
        false => text.parse().map_err(|_| "write a public key that begins with age1, as age-keygen prints it".into()),
    }
}

/// A new file that is encrypted while it is written. The plain text also goes to a verifier, on a thread of its own,
/// because the file cannot be read back without a private key.
pub struct Encrypting<T> {
    file: StreamWriter<Sink>,
    copy: io::PipeWriter,
    verifier: std::thread::JoinHandle<T>,
}

struct Sink(NewFile);

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<T: Send + 'static> Encrypting<T> {
    /// Starts an age-encrypted file; `verify` reads a copy of the plaintext on a thread of its own.
    pub fn new(
        file: NewFile,
        recipients: &[Recipient],
        verify: impl FnOnce(io::PipeReader) -> T + Send + 'static,
    ) -> io::Result<Self> {
        let encryptor = Encryptor::with_recipients(recipients.iter().map(|key| key as _)).map_err(io::Error::other)?;
        let (plain, copy) = io::pipe()?;
        let verifier = std::thread::Builder::new().spawn(move || verify(plain))?;
        Ok(Self { file: encryptor.wrap_output(Sink(file))?, copy, verifier })
    }

    /// Encrypts the bytes into the file and copies them to the verifier; blocks while its pipe is full.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        // A verifier that has stopped reading has its result.
        let _ = self.copy.write_all(bytes);
        self.file.write_all(bytes)
    }

    /// Returns the synced, unfinished file, and what the verifier has found.
    pub fn close(self) -> io::Result<(NewFile, T)> {
        drop(self.copy);
        let verdict = self.verifier.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let Sink(mut file) = self.file.finish()?;
        file.sync().map(drop)?;
        Ok((file, verdict))
    }
}

/// Reads the private keys in a file of age-keygen's. An error never quotes a line.
pub fn identities(path: &Path) -> io::Result<Vec<Identity>> {
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
    let text = read_text(path)?.replace("\r\n", "\n").replace('\r', "\n");
    let lines = text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    let parse = |(line, number): (&str, u32)| {
        line.parse().map_err(|_| {
            invalid(format!(
                "line {number} is not a private key, which begins with AGE-SECRET-KEY-1 and has a line to itself"
            ))
        })
    };
    let keys: Vec<Identity> = lines.map(parse).collect::<Result<_, _>>()?;
    if keys.is_empty() { Err(invalid("it has no private key; age-keygen makes one".into())) } else { Ok(keys) }
}

/// Opens a file, and decrypts it if it is encrypted.
pub fn open_plain(path: &Path, identities: &[Identity]) -> io::Result<Box<dyn Read>> {
    let failed = |why: &str| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", path.display()));
    let (mut file, mut start) = (open(path)?, Vec::new());
    file.by_ref().take(MAGIC.len() as u64).read_to_end(&mut start)?;
    let is_encrypted = start == MAGIC;
    let whole = io::Cursor::new(start).chain(file);
    if !is_encrypted {
        return Ok(Box::new(whole));
    }
    if identities.is_empty() {
        return Err(failed("it is encrypted; name the file with a private key: --identity FILE"));
    }
    match Decryptor::new(whole).and_then(|it| it.decrypt(identities.iter().map(|key| key as _))) {
        Ok(plain) => Ok(Box::new(plain)),
        Err(DecryptError::NoMatchingKeys) => Err(failed("it is encrypted to none of the keys in --identity")),
        Err(error) => Err(failed(&format!("its encryption header is damaged: {error}"))),
    }
}
