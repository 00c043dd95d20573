//! What the tests of artifacts, containers and WebAssembly share.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use serde_json::Value;

use super::running::{PATIENCE, text};
use super::secured::{Holder, Secured};

impl Secured {
    /// Runs a script in the cluster's directory, and returns its output.
    #[track_caller]
    pub fn shell(&self, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(self.dir.path()).output().unwrap();
        assert!(output.status.success(), "{script}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Writes the file of a service `web` that proves a version at once, and returns the command that runs it.
    pub fn service(&self, lines: &str) -> String {
        let head = "name = 'web'\nrun = 'always'\nports = ['http']\nupdate.min_healthy = '1ms'";
        fs::write(self.path("web.toml"), format!("{head}\n{lines}")).unwrap();
        format!("job run {}", self.path("web.toml"))
    }
}

impl Holder {
    /// The ports that a service has published.
    pub fn ports(&self, job: &str) -> Vec<u16> {
        let rows = self.json(&format!("kv list --prefix /services/{job}/"));
        let port = |row: &Value| serde_json::from_str::<Value>(row["value"].as_str()?).ok()?["port"].as_u64();
        rows.as_array().unwrap().iter().map(|row| port(row).unwrap() as u16).collect()
    }

    /// What the first instance of `web` answers.
    #[track_caller]
    pub fn web(&self, path: &str) -> String {
        get(self.ports("web")[0], path).unwrap()
    }
}

/// The status and the body of a response, such as `200 hello`.
pub fn get(port: u16, path: &str) -> std::io::Result<String> {
    let (mut stream, mut answer) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: test\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    Ok(format!("{} {}", &head[9..12], body.trim_end()))
}
