//! A blocking client of the QEMU Machine Protocol (QMP).

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use cairn_model::proto::v1::VolumeSnapshot;
use cairn_worker::supervisor::vm::RunState;
use serde_json::{Value, json};

use super::DISK_NODE;
use crate::storage::image;

/// How long a reply may take: QEMU is silent while it writes the guest's memory.
const REPLY_TIMEOUT: Duration = Duration::from_secs(600);
const JOB_POLL: Duration = Duration::from_millis(10);

pub(super) struct Qmp {
    socket: BufReader<UnixStream>,
    /// The id of the last request.
    requests: u64,
}

impl Qmp {
    pub(super) fn new(socket: UnixStream) -> Self {
        Self { socket: BufReader::new(socket), requests: 0 }
    }

    /// Waits for QEMU's greeting without a timeout, because the child may be creating the disk first.
    pub(super) fn handshake(&mut self) -> Result<(), String> {
        self.receive()?;
        self.socket.get_ref().set_read_timeout(Some(REPLY_TIMEOUT)).map_err(|error| error.to_string())?;
        self.run("qmp_capabilities")
    }

    /// Runs a command that has no arguments.
    pub(super) fn run(&mut self, command: &str) -> Result<(), String> {
        self.call(command, json!({})).map(drop)
    }

    /// Saves, loads or deletes a snapshot, and waits for the end of that job.
    pub(super) fn snapshot_job(&mut self, command: &str, name: &str) -> Result<(), String> {
        let id = format!("job-{}", self.requests);
        let mut arguments = json!({ "job-id": id, "tag": name, "devices": [DISK_NODE] });
        if command != "snapshot-delete" {
            arguments["vmstate"] = json!(DISK_NODE);
        }
        self.call(command, arguments)?;
        loop {
            let jobs = self.call("query-jobs", json!({}))?;
            let job = jobs.as_array().and_then(|jobs| jobs.iter().find(|job| job["id"] == *id)).cloned();
            let job = job.ok_or("QEMU does not list the snapshot job")?;
            if job["status"] == "concluded" {
                self.call("job-dismiss", json!({ "id": id }))?;
                return job["error"].as_str().map_or(Ok(()), |why| Err(why.to_owned()));
            }
            std::thread::sleep(JOB_POLL);
        }
    }

    /// Takes a snapshot of the disk alone.
    pub(super) fn save_disk(&mut self, tag: &str) -> Result<(), String> {
        self.call("blockdev-snapshot-internal-sync", json!({ "device": DISK_NODE, "name": tag })).map(drop)
    }

    pub(super) fn snapshots(&mut self) -> Result<Vec<VolumeSnapshot>, String> {
        let nodes = self.call("query-named-block-nodes", json!({}))?;
        let disk = nodes.as_array().and_then(|nodes| nodes.iter().find(|node| node["node-name"] == DISK_NODE));
        Ok(image::parse_snapshots(&disk.ok_or("QEMU does not list the disk")?["image"]))
    }

    pub(super) fn state(&mut self) -> Result<RunState, String> {
        Ok(match self.call("query-status", json!({}))?["status"].as_str().unwrap_or_default() {
            "running" => RunState::Running,
            // By default QEMU pauses only for ENOSPC, and reports other errors to the guest.
            "io-error" => RunState::DiskFull,
            "guest-panicked" => RunState::Crashed("the guest's kernel panicked".into()),
            "internal-error" => RunState::Crashed("QEMU had an internal error".into()),
            other => RunState::Paused(format!("QEMU reports the state {other}")),
        })
    }

    pub(super) fn uses_kvm(&mut self) -> Result<bool, String> {
        Ok(self.call("query-kvm", json!({}))?["enabled"] == true)
    }

    pub(super) fn call(&mut self, command: &str, arguments: Value) -> Result<Value, String> {
        self.requests += 1;
        let request = json!({ "execute": command, "arguments": arguments, "id": self.requests });
        let sent = self.socket.get_mut().write_all(format!("{request}\n").as_bytes());
        sent.map_err(|error| format!("write to QEMU: {error}"))?;
        loop {
            let mut reply = self.receive()?;
            // Other messages are events, or late replies to requests that timed out.
            if reply["id"] == self.requests {
                return match reply.get("error") {
                    Some(error) => Err(error["desc"].as_str().unwrap_or("QEMU gave no reason").to_owned()),
                    None => Ok(reply["return"].take()),
                };
            }
        }
    }

    fn receive(&mut self) -> Result<Value, String> {
        let mut line = String::new();
        match self.socket.read_line(&mut line) {
            Ok(0) => Err("QEMU has exited".into()),
            Ok(_) => serde_json::from_str(&line).map_err(|error| format!("invalid message from QEMU: {error}")),
            Err(error) => Err(format!("read from QEMU: {error}")),
        }
    }
}
