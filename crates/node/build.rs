//! Lists the files of `ui/`, which the node embeds.

#![allow(clippy::disallowed_methods)] // a build script uses the real disk

use std::path::PathBuf;

/// A link to the folder, because a package holds only its own files.
const UI: &str = "ui";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    Ok(std::fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("ui.rs"), dashboard()?)?)
}

/// An array with name and text of each file of the dashboard.
fn dashboard() -> std::io::Result<String> {
    println!("cargo:rerun-if-changed={UI}");
    let mut rows = Vec::new();
    for entry in std::fs::read_dir(UI)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && [".html", ".css", ".js", ".svg"].iter().any(|end| name.ends_with(end)) {
            rows.push(format!("({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/{UI}/\", {name:?})))"));
        }
    }
    rows.sort();
    Ok(format!("[{}]", rows.join(",")))
}
