//! `cairn debug`.

use std::io;
use std::path::PathBuf;

use cairn_drivers::storage::user_files::NewFile;
use cairn_model::error::Context;
use cairn_model::rules::member::is_server;
use clap::Subcommand;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use serde::Serialize;

use crate::{Connection, Failure, output};

#[derive(Subcommand)]
pub enum Debug {
    /// Write an archive for a bug report: versions, configuration, status, metrics, log lines, events and Raft's state
    /// of each member
    ///
    /// It has no keys, values, tokens or passwords. Events quote the last line that a failed program wrote, with its
    /// secrets masked unless it has encoded them: read the events before you share the archive.
    #[command(after_help = "Example:\n  cairn debug bundle report.tar.gz")]
    Bundle {
        /// File to write
        #[arg(default_value = "cairn-debug.tar.gz")]
        file: PathBuf,
    },
}

#[derive(Serialize)]
struct Bundled<'a> {
    file: &'a str,
    members: usize,
    answered: usize,
}

impl Debug {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let Self::Bundle { file } = self;
        let client = connection.client()?;
        let status = client.status().await?;
        let (each, troubles) = super::status::probe(&client, &status).await;
        let cluster = super::status::ClusterView::new(&status, &each, &troubles);
        let mut files = vec![
            ("client-version.txt".to_owned(), format!("cairn {}\n", env!("CARGO_PKG_VERSION"))),
            ("status.json".to_owned(), format!("{}\n", output::json_text(&cluster))),
        ];
        let members: Vec<_> =
            status.members.iter().filter_map(|row| row.member.as_ref()).filter(|member| is_server(member)).collect();
        let mut answered = 0;
        for (member, answer) in
            members.iter().zip(join_all(members.iter().map(|member| client.debug_files(member))).await)
        {
            let path = |name: &str| format!("member-{}/{name}", member.id);
            match answer {
                Ok(given) => {
                    answered += 1;
                    files.extend(given.into_iter().map(|file| (path(&file.name), file.text)));
                }
                Err(why) => {
                    tell!("member {} at {}: {why}", member.id, member.address);
                    files.push((path("error.txt"), why));
                }
            }
        }
        if answered == 0 {
            return Err(Failure::Refused("no voter or learner returned its files; nothing was written".into()));
        }
        let write = || {
            let mut new = NewFile::create(file)?;
            new.write(&archive(&files)?)?;
            drop(new.sync()?);
            new.finish()
        };
        write().context(|| format!("write {}", file.display()))?;
        let name = file.display().to_string();
        let document = Bundled { file: &name, members: members.len(), answered };
        output::told(
            connection.output,
            &document,
            &[&name],
            format_args!("wrote {name}, with {answered} of {} members", members.len()),
        );
        Ok(())
    }
}

fn archive(files: &[(String, String)]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(cairn_sys::wall_ms() / 1_000);
        archive.append_data(&mut header, format!("cairn-debug/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}
