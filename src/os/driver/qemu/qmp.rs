//! A blocking client of the QEMU Machine Protocol (QMP).

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::DISK_NODE;
use crate::proto::v1::Snapshot;

/// How long a reply may take: QEMU is silent while it writes the guest's memory.
const REPLY_TIMEOUT: Duration = Duration::from_secs(600);
/// How often QEMU's events are read and discarded, so that they do not pile up.
const DRAIN_PERIOD: Duration = Duration::from_secs(60);
const JOB_POLL: Duration = Duration::from_millis(10);

pub(super) struct Qmp {
    socket: BufReader<UnixStream>,
    /// The id of the last request.
    requests: u64,
    drained: Instant,
}

impl Qmp {
    pub(super) fn new(socket: UnixStream) -> Self {
        Self { socket: BufReader::new(socket), requests: 0, drained: Instant::now() }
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

    pub(super) fn snapshots(&mut self) -> Result<Vec<Snapshot>, String> {
        let nodes = self.call("query-named-block-nodes", json!({}))?;
        let disk = nodes.as_array().and_then(|nodes| nodes.iter().find(|node| node["node-name"] == DISK_NODE)).cloned();
        let found = disk.map(|disk| disk["image"]["snapshots"].clone()).unwrap_or_default();
        let number = |value: &Value| value.as_u64().unwrap_or(0);
        let parse = |entry: &Value| {
            let name = entry["name"].as_str()?.to_owned();
            Some(Snapshot { name, at_ms: number(&entry["date-sec"]) * 1_000, bytes: number(&entry["vm-state-size"]) })
        };
        Ok(found.as_array().into_iter().flatten().filter_map(parse).collect())
    }

    pub(super) fn drain_events(&mut self) {
        if self.drained.elapsed() >= DRAIN_PERIOD {
            self.drained = Instant::now();
            let _ = self.run("query-status");
        }
    }

    fn call(&mut self, command: &str, arguments: Value) -> Result<Value, String> {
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
