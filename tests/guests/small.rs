//! The guest of `make-small`, which boots in seconds and serves its boot id over HTTP.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The directory of the guest's kernel and initial ramdisk, which are built once.
pub fn small_guest() -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("guest");
    static MADE: std::sync::Once = std::sync::Once::new();
    MADE.call_once(|| {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/guests/make-small");
        let made = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
        if made(&dir.join("initrd.img")) <= made(&script) {
            let _ = fs::remove_dir_all(&dir);
            fs::create_dir_all(&dir).unwrap();
            assert!(Command::new(script).arg(&dir).status().unwrap().success(), "the guest cannot be made");
        }
    });
    dir
}

/// The boot id of the guest behind a port.
pub fn boot(port: u16) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    stream.write_all(b"GET /boot HTTP/1.0\r\n\r\n").ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    answer.split_once("\r\n\r\n").map(|(_, body)| body.trim().to_owned()).filter(|body| body.len() == 36)
}
