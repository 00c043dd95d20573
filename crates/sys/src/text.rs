//! Users' text files: specifications, configuration and credentials.

use std::path::Path;

/// Reads a text file, or standard input for `-`. The encoding is UTF-8, or UTF-16 with a byte-order mark.
///
/// # Errors
/// An I/O error, or invalid encoding.
pub fn read_text(path: &Path) -> std::io::Result<String> {
    use std::io::Read as _;
    let mut bytes = Vec::new();
    match path.to_str() {
        Some("-") => drop(std::io::stdin().lock().read_to_end(&mut bytes)?),
        _ => bytes = std::fs::read(path)?,
    }
    text_of(&bytes)
}

/// A TOML document with Unix line ends. The parser would keep those of Windows in multi-line strings, where a shell
/// takes them for part of a word. An escaped `\r` stays.
pub fn with_unix_line_ends(toml: &str) -> String {
    toml.replace("\r\n", "\n")
}

fn text_of(bytes: &[u8]) -> std::io::Result<String> {
    let invalid = |why: &str| std::io::Error::new(std::io::ErrorKind::InvalidData, why.to_owned());
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().map(|pair| unit(*pair)).collect();
        String::from_utf16(&units).map_err(|_| invalid("invalid UTF-16 after a byte-order mark"))
    };
    match bytes {
        [0xEF, 0xBB, 0xBF, text @ ..] => text_of(text),
        [0xFF, 0xFE, text @ ..] => wide(text, u16::from_le_bytes),
        [0xFE, 0xFF, text @ ..] => wide(text, u16::from_be_bytes),
        text => {
            let text = std::str::from_utf8(text).map_err(|error| {
                invalid(&format!("invalid UTF-8 from byte {} on; save it as UTF-8", error.valid_up_to()))
            })?;
            Ok(text.to_owned())
        }
    }
}

/// Creates a directory and any missing parents.
///
/// # Errors
/// An I/O error.
pub fn make_dir(path: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(path)
}

/// Creates a directory and any missing parents, for their owner alone. An existing directory keeps its mode.
pub fn make_private_dir(path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// The names in a directory, without those that are not UTF-8.
pub fn list_dir(path: &Path) -> std::io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(path)? {
        names.extend(entry?.file_name().into_string());
    }
    Ok(names)
}

/// Creates and syncs a new file, with mode 0600 if `secret` and 0644 otherwise.
///
/// # Errors
/// The file already exists, or another I/O error.
pub fn write_new(path: &Path, text: &str, secret: bool) -> std::io::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mode = if secret { 0o600 } else { 0o644 };
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// Replaces a file that only its owner may read, so that a reader sees the old content or the new.
///
/// # Errors
/// An I/O error.
pub fn replace_private(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let new = path.with_added_extension("new");
    let mut file = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(bytes)?;
    file.sync_data()?;
    std::fs::rename(new, path)
}

/// Whether a file's mode, and that of each directory above it, lets every user read it.
pub fn is_world_readable(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    let allows = |path: &Path, bit: u32| path.metadata().is_ok_and(|found| found.mode() & bit != 0);
    path.canonicalize().is_ok_and(|path| allows(&path, 0o004) && path.ancestors().skip(1).all(|dir| allows(dir, 0o001)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_what_its_mark_says() {
        let wide = |text: &str| text.encode_utf16().collect::<Vec<u16>>();
        let little: Vec<u8> = wide("\u{feff}né").into_iter().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = wide("\u{feff}né").into_iter().flat_map(u16::to_be_bytes).collect();
        for bytes in ["né".as_bytes(), "\u{feff}né".as_bytes(), &little, &big] {
            assert_eq!(text_of(bytes).unwrap(), "né", "{bytes:?}");
        }
        assert!(text_of(b"n\xE9").unwrap_err().to_string().contains("from byte 1 on"));
    }
}
