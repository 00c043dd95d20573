//! A server with a token, and clients that hold one token each.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Output;

use serde_json::Value;

use super::running::{Running, node, text};

pub const CLUSTER_TOKEN: &str = "0123456789abcdef0123456789abcdef";

pub struct Secured {
    pub server: Running,
    pub dir: tempfile::TempDir,
}

/// A client of the server.
pub struct Holder {
    address: String,
    pub token: String,
}

impl Secured {
    pub fn start(options: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let token = write_token(dir.path().join("token"), CLUSTER_TOKEN);
        let options = [&["--bootstrap", "--token-file", &token], options].concat();
        Self { server: Running::member(dir.path(), "n1", "127.0.0.1:0", &options), dir }
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().into()
    }

    pub fn holder(&self, token: &str) -> Holder {
        Holder { address: self.server.address.clone(), token: token.trim().into() }
    }

    pub fn root(&self) -> Holder {
        self.holder(CLUSTER_TOKEN)
    }

    /// Adds a role with these permissions in a namespace, and returns the holder of its token.
    pub fn role(&self, role: &str, namespace: &str, permissions: &str) -> Holder {
        self.root().does(&format!("auth role add {role}"));
        self.root().does(&format!("namespace grant {namespace} {role} {permissions}"));
        self.holder(&self.root().does(&format!("token create --role {role}")))
    }

    /// Starts a worker-only node with this token in its file, or without a file.
    pub fn worker(&self, name: &str, token: Option<&str>) -> Running {
        let file = token.map(|token| write_token(self.dir.path().join(format!("{name}.token")), token));
        let mut options = vec!["--role", "worker", "--join", &self.server.address, "--feature", "namespaces"];
        options.extend(file.iter().flat_map(|file| ["--token-file", file]));
        Running::member(self.dir.path(), name, "127.0.0.1:0", &options)
    }
}

fn write_token(path: PathBuf, token: &str) -> String {
    fs::write(&path, token).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    path.to_str().unwrap().into()
}

impl Holder {
    /// Runs a command line, whose words are separated by spaces. What follows ` -- ` is a script for `sh`.
    pub fn runs(&self, line: &str) -> Output {
        let (words, script) = line.split_once(" -- ").map_or((line, None), |(words, script)| (words, Some(script)));
        let mut command = node();
        command.args(words.split(' ')).args(script.into_iter().flat_map(|script| ["--", "sh", "-c", script]));
        command.env("CAIRN_ENDPOINTS", &self.address).env("CAIRN_TOKEN", &self.token).output().unwrap()
    }

    #[track_caller]
    pub fn does(&self, line: &str) -> String {
        let output = self.runs(line);
        assert!(output.status.success(), "{line}: {}{}", text(&output.stdout), text(&output.stderr));
        text(&output.stdout)
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.does(&format!("{line} -o json"))).unwrap()
    }

    #[track_caller]
    pub fn is_refused(&self, line: &str, why: &str) {
        let output = self.runs(line);
        assert!(!output.status.success() && text(&output.stderr).contains(why), "{line}: {}", text(&output.stderr));
    }
}
