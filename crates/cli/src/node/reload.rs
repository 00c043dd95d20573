//! Reloads certificates, tokens, sealing keys and the log level when their files change, or on SIGHUP. An invalid file changes
//! nothing.

use std::path::PathBuf;
use std::time::Duration;

use cairn_model::error::{Context, Fault, NOTICE};
use cairn_model::io::{Io, TaskHandle, Tokens, Worker, own};
use cairn_sys::access::read;
use cairn_sys::{Flaw, Tls};

use super::config::Config;
use crate::access::{Access, ServerTls};
use crate::log;

/// Interval between polls of the files. Comparing their contents also detects a retargeted symlink.
const PERIOD: Duration = Duration::from_secs(1);

/// The settings of a node that can change while it runs.
#[derive(Default)]
pub struct Reloader(Vec<Setting>);

struct Setting {
    name: &'static str,
    files: Vec<PathBuf>,
    /// Contents of the files at the last poll, and at the last load.
    seen: Vec<Option<String>>,
    loaded: Vec<Option<String>>,
    load: Box<dyn FnMut() -> Result<(), Fault> + Send>,
}

impl Reloader {
    /// Reads the tokens, and keeps them up to date.
    pub fn tokens(&mut self, access: &Access) -> Result<Option<Tokens>, Fault> {
        let Some(tokens) = access.tokens()? else { return Ok(None) };
        let (access, current) = (access.clone(), tokens.clone());
        self.add("tokens", access.token_file.iter().cloned().collect(), move || {
            access.tokens()?.inspect(|new| current.replace(new));
            Ok(())
        });
        Ok(Some(tokens))
    }

    /// Reads the certificates of a node that others reach at `host`, and keeps them up to date.
    pub fn tls(&mut self, access: &Access, server: &ServerTls, host: &str) -> Result<Option<Tls>, Fault> {
        let Some(tls) = access.tls(Some(server))? else { return Ok(None) };
        let what = format!("use the certificate in {}", server.certificate.display());
        match tls.check(host) {
            Err(flaw @ Flaw::Expired(_)) => return Err(flaw).context(|| what),
            // Only a warning: the certificate works for a single node that clients reach by another name.
            Err(flaw) => tracing::warn!("the certificate in {}: {flaw}", server.certificate.display()),
            Ok(()) => {}
        }
        let files = [&server.certificate, &server.key]
            .into_iter()
            .chain(&server.client_ca)
            .chain(&access.tls_ca)
            .cloned()
            .collect();
        let (access, server, host, current) = (access.clone(), server.clone(), host.to_owned(), tls.clone());
        let tolerated = tls.check(&host).err();
        self.add("certificates", files, move || {
            let Some(new) = access.tls(Some(&server))? else { return Ok(()) };
            if let Some(flaw) = new.check(&host).err().filter(|flaw| Some(flaw) != tolerated.as_ref()) {
                return Err(flaw).context(|| what.clone());
            }
            current.replace(&new);
            Ok(())
        });
        Ok(Some(tls))
    }

    /// Reloads the log level from a configuration file.
    pub fn log_level(&mut self, config: PathBuf) {
        self.add("log level (other settings of its file need a restart)", vec![config.clone()], move || {
            log::set_level(Config::read(Some(&config))?.log_level.as_deref()).map_err(Fault::new)
        });
    }

    pub(super) fn add(
        &mut self,
        name: &'static str,
        files: Vec<PathBuf>,
        load: impl FnMut() -> Result<(), Fault> + Send + 'static,
    ) {
        // A pipe can be read only once.
        if files.iter().all(|file| file.is_file() || !file.exists()) {
            let seen = texts(&files);
            self.0.push(Setting { name, files, loaded: seen.clone(), seen, load: Box::new(load) });
        }
    }

    /// Watches the files, on a thread of its own, until the result is dropped.
    pub fn start(self, io: &Io) -> TaskHandle {
        let (looks, clock, mut hangups) =
            (own(&*io.spawn, "reload", self, 2), io.clock.clone(), cairn_sys::reload_signal());
        let watch = async move {
            loop {
                let is_asked = tokio::select! {
                    biased;
                    Some(()) = async { hangups.as_mut()?.recv().await } => true,
                    () = clock.sleep(PERIOD) => false,
                };
                let _ = looks.send(is_asked).await;
            }
        };
        io.spawn.spawn("reload", Box::pin(watch))
    }
}

fn texts(files: &[PathBuf]) -> Vec<Option<String>> {
    files.iter().map(|file| read(file).ok()).collect()
}

impl Worker for Reloader {
    /// Whether a signal requested this poll.
    type Job = bool;

    fn run(&mut self, jobs: &mut Vec<bool>) {
        let is_asked = std::mem::take(jobs).contains(&true);
        for Setting { name, files, seen, loaded, load } in &mut self.0 {
            // Reload only after a change is stable for a period: a certificate and its key are not written atomically.
            let before = std::mem::replace(seen, texts(files));
            if is_asked || *seen == before && seen != loaded {
                loaded.clone_from(seen);
                match load() {
                    Ok(()) => tracing::info!(target: NOTICE, "reloaded the {name}"),
                    Err(fault) => {
                        tracing::error!(why = fault.to_string(), "could not reload the {name}; nothing has changed")
                    }
                }
            }
        }
    }
}
