//! Copies of the sources with bugs behind switches, and the simulators that are built from them.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_sim::bugs::mutant;

/// What Cargo needs to load the workspace and build the simulator.
const PARTS: [&str; 6] = ["Cargo.toml", "Cargo.lock", "crates", "proto", "src", "sim"];

/// The workspace's version, as manifest and lock file write it.
const OWN_VERSION: &str = concat!("\nversion = \"", env!("CARGO_PKG_VERSION"), "\"\n");
/// How the manifest requires it of the crates that can be published.
const REQUIRED_VERSION: &str = concat!(", version = \"=", env!("CARGO_PKG_VERSION"), "\" }");

/// One kind of copy.
pub struct Variant<'a> {
    /// Its directory in the target directory. Its simulator is `sim-NAME`.
    pub name: &'a str,
    /// Each has another version, so that its artifacts replace no others.
    pub version: &'a str,
    /// Turns a file's path and text into the text of its copy.
    pub edit: &'a dyn Fn(&str, &str) -> Result<String, String>,
}

/// The root of the repository.
pub fn source() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Makes the copy with the bugs of `sim/bugs/mutants.toml`, builds its simulator, and runs that with these arguments. Returns its exit status.
///
/// # Errors
/// The copy could not be written, built or run.
pub fn run(arguments: impl Iterator<Item = OsString>) -> Result<i32, String> {
    let simulator = compile_planted("build")?;
    let status = Command::new(&simulator).args(arguments).status();
    let status = status.map_err(|error| format!("run {}: {error}", simulator.display()))?;
    status.code().ok_or_else(|| format!("the simulator ended with {status}"))
}

/// Makes that copy, and checks its types.
///
/// # Errors
/// The compiler's messages.
pub fn check() -> Result<(), String> {
    compile_planted("check").map(drop)
}

fn compile_planted(verb: &str) -> Result<PathBuf, String> {
    let mutants = mutant::all();
    eprintln!("compiling the simulator with {} planted bugs", mutants.len());
    let edit = |file: &str, text: &str| mutant::plant(file, text, &mutants);
    compile(&Variant { name: "mutants", version: "0.0.0", edit: &edit }, verb)
}

/// Makes a copy, and runs this command of Cargo on it. Returns where a build puts the simulator.
///
/// # Errors
/// The copy could not be written, or the compiler's messages.
pub fn compile(variant: &Variant<'_>, verb: &str) -> Result<PathBuf, String> {
    let (source, binary) = (source(), format!("sim-{}", variant.name));
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| source.join("target"), PathBuf::from);
    // Cargo runs in another directory.
    let target = std::path::absolute(&target).map_err(|error| format!("find {}: {error}", target.display()))?;
    let copy = target.join(variant.name);
    fs::create_dir_all(&copy).map_err(|error| format!("make {}: {error}", copy.display()))?;
    for part in PARTS {
        copy_part(source, &copy, Path::new(part), variant)?;
    }
    let (profile, place) = match (cfg!(debug_assertions), verb) {
        (false, _) => ("release", "release"),
        // `cargo check --profile test` would check the tests.
        (true, "check") => ("dev", "debug"),
        (true, _) => ("test", "debug"),
    };
    let mut build = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    build.args([verb, "--quiet", "--locked", "--features", "sim", "--bin", &binary, "--profile", profile]);
    build.args(["--keep-going", "--message-format", "short"]);
    // Cargo reads the configuration of its working directory and of all parents. In the copy it would find other
    // settings than in the sources, or the same flags twice, and build all dependencies again.
    build.current_dir(source).arg("--manifest-path").arg(copy.join("Cargo.toml")).arg("--target-dir").arg(&target);
    let built = build.output().map_err(|error| format!("run cargo: {error}"))?;
    if !built.status.success() {
        return Err(format!(
            "the copy in {} does not build:\n{}",
            copy.display(),
            String::from_utf8_lossy(&built.stderr)
        ));
    }
    Ok(target.join(place).join(binary))
}

fn copy_part(source: &Path, copy: &Path, part: &Path, variant: &Variant<'_>) -> Result<(), String> {
    let (from, to) = (source.join(part), copy.join(part));
    let failed = |error: std::io::Error| format!("copy {}: {error}", from.display());
    if from.is_dir() {
        fs::create_dir_all(&to).map_err(failed)?;
        // Remove the files that were deleted from the sources.
        for entry in fs::read_dir(&to).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            let (there, gone) = (from.join(&name), to.join(&name));
            match (there.exists() && there.is_dir() == gone.is_dir(), gone.is_dir()) {
                (true, _) => {}
                (false, true) => fs::remove_dir_all(&gone).map_err(failed)?,
                (false, false) => fs::remove_file(&gone).map_err(failed)?,
            }
        }
        for entry in fs::read_dir(&from).map_err(failed)? {
            copy_part(source, copy, &part.join(entry.map_err(failed)?.file_name()), variant)?;
        }
        return Ok(());
    }
    let Ok(text) = fs::read_to_string(&from) else { return Ok(()) }; // not a source
    let name = part.to_string_lossy();
    let version = format!("\nversion = \"{}\"\n", variant.version);
    let planted = match &*name {
        "sim/bugs/mutant.rs" => text.replacen("PLANTED: bool = false", "PLANTED: bool = true", 1),
        "Cargo.toml" => text
            .replacen("name = \"sim\"", &format!("name = \"sim-{}\"", variant.name), 1)
            .replacen(OWN_VERSION, &version, 1)
            .replace(REQUIRED_VERSION, " }"),
        // Packages from a registry have a `source` after their version.
        "Cargo.lock" => text.replace(&format!("{OWN_VERSION}dependencies"), &format!("{version}dependencies")),
        _ => (variant.edit)(&name, &text)?,
    };
    // An unchanged file keeps its modification time, so Cargo does not rebuild it.
    if fs::read_to_string(&to).is_ok_and(|before| before == planted) {
        return Ok(());
    }
    fs::write(&to, planted).map_err(failed)
}
