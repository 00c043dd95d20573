//! The build script of `cairn-model`. It compiles `proto/` with protox, a protobuf compiler in Rust: no `protoc` is needed.

#![allow(clippy::disallowed_methods)] // a build script uses the real disk

use std::path::{Path, PathBuf};

use heck::{ToSnakeCase as _, ToUpperCamelCase as _};
use protox::prost_reflect::MessageDescriptor;

/// Cargo runs this script in `crates/model`. That has links to it and to `proto/`, because a package holds only its own folder.
const PROTO: &str = "proto";

/// Messages that a data directory or an exported VM holds as JSON. Their field names are stored formats.
const STORED_AS_JSON: [&str; 24] = [
    "BackupMachine",
    "BackupReport",
    "BackupRetention",
    "BackupSource",
    "BackupWork",
    "Catalog",
    "ExpectedBackups",
    "ExpectedRepository",
    "Interface",
    "MaintainedVolume",
    "Maintenance",
    "Manifest",
    "MissingBackups",
    "OrderResult",
    "Placement",
    "Progress",
    "Repository",
    "RepositoryDamage",
    "Revert",
    "Shape",
    "StoredBackup",
    "VmStatus",
    "VolumeOrder",
    "VolumeSnapshot",
];

/// Messages and oneofs that are released with `Eq` and `Hash`, and their parts. prost derives neither beside a repeated message.
const HASHED: [&str; 34] = [
    "Attempt",
    "AttemptProgress",
    "AttemptProgress.end",
    "BackupSchedule",
    "BackupWork",
    "CallOutcome",
    "ChangeInstances",
    "ExpectedBackups",
    "Head",
    "HeardReply",
    "Hold",
    "Invoke",
    "Job",
    "JoinRequest",
    "LocateActorReply",
    "Maintenance",
    "MissingBackups",
    "NetworkService",
    "Operation",
    "Operation.Call",
    "Operation.Promise",
    "Operation.kind",
    "RegisterWorker",
    "RenewWorker",
    "RollbackReserve",
    "RunEntry",
    "RunOrigin",
    "RunRecord",
    "RunRecord.kind",
    "Service",
    "ServiceStatus",
    "SignalInvocation",
    "WatchRequest",
    "Worker",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={PROTO}");
    let mut files = Vec::new();
    collect(Path::new(PROTO), &mut files)?;
    files.sort();
    let mut compiler = protox::Compiler::new([PROTO])?;
    compiler.include_imports(true).open_files(&files)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    let messages = compiler
        .descriptor_pool()
        .all_messages()
        .filter(|message| !message.is_map_entry())
        .map(rust_path)
        .collect::<Vec<_>>();
    std::fs::write(out.join("wire.rs"), format!("crate::wire::implement!({},);", messages.join(",\n")))?;
    let serde = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
    let mut builder = tonic_prost_build::configure();
    for name in STORED_AS_JSON {
        builder = builder.message_attribute(format!(".cairn.v1.{name}"), serde);
    }
    for name in HASHED {
        // Without a leading dot, the path does not match the types that are nested in it.
        builder = builder.type_attribute(format!("cairn.v1.{name}"), "#[derive(Eq, Hash)]");
    }
    builder
        // Transports are chosen at the network seam, never by generated code.
        .build_transport(false)
        .codec_path("crate::wire::Codec")
        .bytes(".")
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}

/// The path of the type that prost generates for a message, from the module `proto`.
fn rust_path(message: MessageDescriptor) -> String {
    let mut path = message.name().to_upper_camel_case();
    let mut parent = message.parent_message();
    while let Some(outer) = parent {
        path = format!("{}::{path}", outer.name().to_snake_case());
        parent = outer.parent_message();
    }
    match message.package_name() {
        "grpc.health.v1" => format!("health::{path}"),
        package => format!("{}::{path}", package.replace('.', "::")),
    }
}

fn collect(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|ext| ext == "proto") {
            files.push(path);
        }
    }
    Ok(())
}
