//! Executes the supervisor's commands on Firecracker and its volume.

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use cairn_model::limits::NETWORK_MTU;
use cairn_model::proto::v1::{Manifest, VmStatus};
use cairn_model::rules::network::pool::mac;
use cairn_model::rules::volume::manifest::SNAPSHOT_PREFIX;
use cairn_worker::supervisor::vm::{Command, Reply, RunState};
use nix::poll::{PollFd, PollFlags, poll};
use serde_json::{Value, json};

use super::api::Api;
use super::files::SEED;
use super::keeper::{QUIT, RESTART};
use crate::attempt::WORK;
use crate::driver::vm::relay::Relay;
use crate::driver::vm::{Settings, boot};
use crate::driver::{Attempt, Hypervisor};
use crate::overlay::tap;
use crate::storage::raw::{MEMORY, RAW_DISK, RawVolume, STATE, file_name};
use crate::storage::volumes::{read_manifest, store_manifest};

/// Firecracker exits at a reset through the keyboard controller, of which it emulates only a part.
const KERNEL_DEFAULTS: &str = "console=ttyS0 reboot=k panic=1 i8042.noaux i8042.nomux i8042.dumbkbd";
/// How often a new process is asked for its socket, a millisecond apart.
const CONNECT_TRIES: u32 = 60_000;

#[derive(Clone, Copy, PartialEq)]
enum Guest {
    /// The process has neither booted nor loaded one.
    Absent,
    Paused,
    Running,
}

pub(super) struct Control {
    vm: Settings,
    volume: RawVolume,
    work: PathBuf,
    relay: Relay,
    keeper: BufReader<UnixStream>,
    kernel: String,
    api: Option<Api>,
    guest: Guest,
}

impl Control {
    pub(super) fn new(attempt: &Attempt, keeper: UnixStream) -> io::Result<Self> {
        let super::Settings { vm, .. } = attempt.settings()?;
        Ok(Self {
            volume: RawVolume(vm.volume_dir()),
            work: attempt.dir.join(WORK),
            relay: Relay::bind(&vm)?,
            keeper: BufReader::new(keeper),
            kernel: String::new(),
            api: None,
            guest: Guest::Absent,
            vm,
        })
    }

    /// Waits for the keeper's next process. Its line has no timeout, because the keeper may be creating the disk.
    fn await_process(&mut self) -> io::Result<()> {
        self.kernel.clear();
        self.keeper.read_line(&mut self.kernel)?;
        self.guest = Guest::Absent;
        for _ in 0..CONNECT_TRIES {
            self.api = Api::connect(&self.work).ok();
            if self.api.is_some() {
                return Ok(());
            }
            if poll(&mut [PollFd::new(self.keeper.get_ref().as_fd(), PollFlags::POLLIN)], 1_u8) == Ok(1) {
                return Err(io::Error::other("Firecracker has exited"));
            }
        }
        Err(io::Error::other("Firecracker does not open its socket"))
    }

    fn api(&mut self) -> io::Result<&mut Api> {
        self.api.as_mut().ok_or_else(|| io::Error::other("Firecracker has exited"))
    }

    fn put(&mut self, path: &str, body: &Value) -> io::Result<()> {
        self.api()?.call(&format!("PUT {path}"), body).map(drop)
    }

    fn boot(&mut self) -> io::Result<()> {
        let has_disk = self.volume.disk().metadata()?.len() > 0;
        let vm = &self.vm;
        // For a root device, Firecracker would append its own `root=` after the user's.
        let defaults = format!("{KERNEL_DEFAULTS}{}", if has_disk { " root=/dev/vda rw" } else { "" });
        let boot_args = boot::command_line(vm, &defaults);
        let mut requests = vec![
            ("/machine-config", json!({ "vcpu_count": vm.cpu, "mem_size_mib": vm.memory_bytes >> 20 })),
            (
                "/boot-source",
                json!({ "kernel_image_path": self.kernel.trim_end(), "initrd_path": vm.initrd, "boot_args": boot_args }),
            ),
            ("/entropy", json!({})),
        ];
        // The default cache type ignores the guest's flushes.
        let drive = |id: &str, file: &str| {
            json!({
                "drive_id": id, "path_on_host": file, "is_root_device": false, "is_read_only": file == SEED,
                "cache_type": "Writeback"
            })
        };
        if has_disk {
            requests.extend([("/drives/disk", drive("disk", RAW_DISK)), ("/drives/seed", drive("seed", SEED))]);
        }
        if let Some(it) = &vm.interface {
            let device = json!({ "iface_id": "eth0", "host_dev_name": tap::name(it), "guest_mac": mac(it.ip()), "mtu": NETWORK_MTU });
            requests.push(("/network-interfaces/eth0", device));
        }
        requests.push(("/actions", json!({ "action_type": "InstanceStart" })));
        requests.iter().try_for_each(|(path, body)| self.put(path, body))
    }

    fn switch_to(&mut self, wanted: Guest) -> io::Result<()> {
        match (self.guest, wanted) {
            (Guest::Absent, Guest::Running) => self.boot()?,
            (Guest::Running, Guest::Paused) => drop(self.api()?.call("PATCH /vm", &json!({ "state": "Paused" }))?),
            (Guest::Paused, Guest::Running) => drop(self.api()?.call("PATCH /vm", &json!({ "state": "Resumed" }))?),
            _ => return Ok(()),
        }
        self.guest = wanted;
        Ok(())
    }

    /// Firecracker's snapshot does not include the disk, so the guest stays paused while that is copied.
    fn save(&mut self, tag: &str) -> io::Result<()> {
        let with_disk = tag.starts_with(SNAPSHOT_PREFIX);
        let before = self.guest;
        self.volume.begin(tag, self.vm.memory_bytes, with_disk)?;
        self.switch_to(Guest::Paused)?;
        self.put(
            "/snapshot/create",
            &json!({ "snapshot_path": file_name(tag, STATE), "mem_file_path": file_name(tag, MEMORY) }),
        )?;
        if with_disk {
            self.volume.copy_disk(tag)?;
        }
        self.switch_to(before)?;
        self.volume.commit(tag, self.vm.memory_bytes)
    }

    fn load(&mut self, tag: &str) -> io::Result<()> {
        if tag.starts_with(SNAPSHOT_PREFIX) {
            self.volume.revert(tag, true)?;
        }
        if self.guest != Guest::Absent {
            self.keeper.get_mut().write_all(&[RESTART])?;
            self.await_process()?;
        }
        let memory = json!({ "backend_type": "File", "backend_path": file_name(tag, MEMORY) });
        self.put("/snapshot/load", &json!({ "snapshot_path": file_name(tag, STATE), "mem_backend": memory }))?;
        self.guest = Guest::Paused;
        Ok(())
    }

    fn state(&mut self) -> io::Result<RunState> {
        Ok(match self.api()?.call("GET /", &Value::Null)?["state"].as_str().unwrap_or_default() {
            "Running" => RunState::Running,
            other => RunState::Paused(format!("Firecracker reports the state {other}")),
        })
    }

    fn perform(&mut self, command: &Command) -> io::Result<Reply> {
        match command {
            Command::ListSnapshots => {
                self.volume.remove_unfinished()?;
                return self.volume.snapshots().map(Reply::Snapshots);
            }
            Command::QueryState => return self.state().map(Reply::State),
            Command::Pause => self.switch_to(Guest::Paused),
            Command::Continue => self.switch_to(Guest::Running),
            Command::PressPowerButton => self.put("/actions", &json!({ "action_type": "SendCtrlAltDel" })),
            Command::Quit => self.keeper.get_mut().write_all(&[QUIT]),
            Command::SaveSnapshot(tag) => self.save(tag),
            Command::SaveDisk(tag) => self.volume.link_disk(tag).and_then(|()| self.volume.commit(tag, 0)),
            Command::LoadSnapshot(tag) => self.load(tag),
            Command::DeleteSnapshot(tag) => self.volume.delete(tag),
            Command::Store(manifest) => store_manifest(&self.volume.0, manifest),
        }?;
        Ok(Reply::Nothing)
    }
}

impl Hypervisor for Control {
    fn connect(&mut self) -> Result<(Manifest, VmStatus), String> {
        self.await_process().map_err(|error| error.to_string())?;
        self.relay.serve();
        let manifest = read_manifest(&self.volume.0).map_err(|error| format!("read the volume's manifest: {error}"))?;
        Ok((manifest, VmStatus { uses_kvm: true, is_isolated: true, ..VmStatus::default() }))
    }

    fn execute(&mut self, command: &Command) -> Result<Reply, String> {
        self.perform(command).map_err(|error| error.to_string())
    }
}
