//! etcd's server and client, built once from their Go modules. `peer/go.mod` pins the versions.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The path of `etcd` or `etcdctl`. Builds both first if `target/` does not have this version: that needs Go 1.27 or
/// later, which itself fetches the release that etcd asks for.
pub fn program(name: &str) -> PathBuf {
    static PROGRAMS: std::sync::LazyLock<PathBuf> = std::sync::LazyLock::new(build);
    PROGRAMS.join(name)
}

fn build() -> PathBuf {
    let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/foreign/peer");
    let pinned = include_str!("peer/go.mod").lines();
    let version = pinned.filter_map(|line| line.trim().strip_prefix("go.etcd.io/etcd/server/v3 ")).next();
    let version = version.and_then(|line| line.split(' ').next()).expect("go.mod pins the server's version");
    let target = Path::new(env!("CARGO_BIN_EXE_node")).ancestors().nth(2).unwrap();
    let programs = target.join(format!("etcd-{version}"));
    for (program, package) in [("etcd", "go.etcd.io/etcd/server/v3"), ("etcdctl", "go.etcd.io/etcd/etcdctl/v3")] {
        let path = programs.join(program);
        if path.exists() {
            continue;
        }
        // Build under a temporary name, in case builds are interrupted or run concurrently.
        let partial = programs.join(format!("{program}.{}", std::process::id()));
        let mut go = Command::new("go");
        go.current_dir(&module)
            .env("CGO_ENABLED", "0")
            .args(["build", "-buildvcs=false", "-o"])
            .arg(&partial)
            .arg(package);
        let built = go.status().unwrap_or_else(|error| panic!("etcd is built with Go 1.27 or later: {error}"));
        assert!(built.success(), "{go:?} failed");
        std::fs::rename(&partial, &path).unwrap();
    }
    programs
}
