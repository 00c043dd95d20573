//! Restate's server, installed once from npm.

use std::path::{Path, PathBuf};
use std::process::Command;

const PACKAGE: &str = "@restatedev/restate-server@1.8.1";

/// The path of `restate-server`. Its package's scripts are not run, because they report installations.
pub fn program() -> PathBuf {
    let installed = Path::new(env!("CARGO_TARGET_TMPDIR")).join("restate");
    let program = installed.join("node_modules/@restatedev/restate-server-linux-x64/bin/restate-server");
    if !program.exists() {
        std::fs::create_dir_all(&installed).unwrap();
        let mut npm = Command::new("npm");
        npm.args(["install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix"]).arg(&installed).arg(PACKAGE);
        assert!(npm.status().unwrap().success(), "{npm:?} failed");
    }
    program
}
