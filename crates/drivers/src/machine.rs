//! Reads and writes the configuration of another machine over ssh, for `cairn setup`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cairn_sys::process::child::{memory_file, output_within};

/// The directory of a node's configuration and credentials.
pub const CONFIG_DIR: &str = "/etc/cairn";
/// The data directory of the package's node.
pub const DATA_DIR: &str = "/var/lib/cairn";
/// This includes the time for a user to answer the prompts of ssh.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(180);
const PACKAGE_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Begins the lines of a script's answer, because a login shell may print others.
const MARK: &str = "cairn-setup";

/// A host that `ssh` reaches as root.
pub struct Machine<'a>(pub &'a str);

/// What a machine has.
#[derive(Debug, Default)]
pub struct Found {
    /// The files that were asked for, by name. An empty file is left out.
    pub files: BTreeMap<String, Vec<u8>>,
    /// Whether a node has used the data directory.
    pub has_data: bool,
}

impl Machine<'_> {
    /// Reads files of [`CONFIG_DIR`]. Their names must need no quoting.
    ///
    /// # Errors
    /// The last line that ssh or the script has printed.
    pub fn read(&self, names: &[String]) -> io::Result<Found> {
        let names = names.join(" ");
        let answer = self.run_script(&format!(
            r#"[ ! -d "$1" ] || cd "$1"
echo
for name in {names}; do
    [ -s "$1/$name" ] || continue
    content=$(base64 -w0 "$1/$name")
    echo "{MARK} file $name $content"
done
[ -d "$2" ] && entries=$(ls -A "$2") || [ ! -d "$2" ]
case ${{entries:-}} in "" | lost+found) ;; *) echo "{MARK} data" ;; esac
echo "{MARK} end""#
        ))?;
        let mut found = Found::default();
        for line in String::from_utf8_lossy(&answer).lines() {
            match Vec::from_iter(line.split(' '))[..] {
                [MARK, "file", name, content] => {
                    found.files.insert(name.into(), STANDARD.decode(content).map_err(io::Error::other)?);
                }
                [MARK, "data"] => found.has_data = true,
                [MARK, "end"] => return Ok(found),
                _ => {}
            }
        }
        // An empty answer must not pass for an empty machine.
        Err(io::Error::other("its shell has not run the commands"))
    }

    /// Replaces files of [`CONFIG_DIR`], after all have arrived. Only the owner of the data directory can read them.
    ///
    /// # Errors
    /// See [`Self::read`].
    pub fn write(&self, files: &BTreeMap<String, String>) -> io::Result<()> {
        let mut script = "mkdir -p \"$1\"\ncd \"$1\"\numask 077\n".to_owned();
        for (name, text) in files {
            // The shell's own echo puts no secret into the list of processes.
            script += &format!("echo '{}' | base64 -d > .{name}.new\n", STANDARD.encode(text));
            script += &format!("[ ! -d \"$2\" ] || chown --reference=\"$2\" .{name}.new\nsync .{name}.new\n");
        }
        script.extend(files.keys().map(|name| format!("mv .{name}.new ./{name}\n")));
        self.run_script(&(script + "sync .\n")).map(drop)
    }

    /// Installs Cairn's Debian package, and others by name. It upgrades none of them, so no node restarts.
    ///
    /// # Errors
    /// See [`Self::read`].
    pub fn install_packages(&self, package: &Path, others: &[&str]) -> io::Result<()> {
        let others = others.join(" ");
        let script = format!(
            "dir=$(mktemp -d); trap \"rm -r $dir\" EXIT; chmod 755 $dir; cat > $dir/cairn.deb; apt-get update -q; \
             DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-upgrade $dir/cairn.deb {others}"
        );
        self.ssh(&format!("sh -ec '{script}'"), File::open(package)?, PACKAGE_TIMEOUT).map(drop)
    }

    fn run_script(&self, script: &str) -> io::Result<Vec<u8>> {
        let mut input = memory_file()?;
        // The shell runs nothing of a script that has arrived only in part.
        writeln!(input, "{{\n{script}\n}}")?;
        input.rewind()?;
        self.ssh(&format!("sh -es {CONFIG_DIR} {DATA_DIR}"), input, SCRIPT_TIMEOUT)
    }

    fn ssh(&self, command: &str, input: File, timeout: Duration) -> io::Result<Vec<u8>> {
        output_within(Command::new("ssh").args([self.0, command]).stdin(Stdio::from(input)), timeout)
    }
}
