//! The services that incidents happen to.

use cairn_model::proto::v1::{
    Affinity, EnvVar, File, Guest, GuestPort, Image, JobSpec, JobStep, Package, Port, Resources, Scheduling, Service,
    Task, TaskOptions, TaskSpec, Template, Update,
};

use super::listed;

pub(crate) const NAME: &str = "team:web";
pub(crate) const COUNT: u32 = 3;
pub(crate) const MIN_HEALTHY_MS: u64 = 6_000;
pub(crate) const DEADLINE_MS: u64 = 40_000;

listed! {
    /// What limits how an instance is placed and replaced.
    Kind {
        Plain,
        Exclusive,
        Volumes,
        FixedPort,
        /// At most one instance runs in each zone.
        Apart,
        AllWorkers,
        Vm,
        /// Containers in a network, which share a fixed port.
        Networked,
        /// Its versions serve durable objects, and run side by side.
        Deployment,
        /// Each instance runs an actor node. A release that hangs stays healthy, and only its trial fails.
        Actors,
    }
}

listed! {
    /// How much room the service has.
    Room {
        /// Four workers, each large enough for everything.
        Ample,
        /// Three workers with room for one instance each, and a quota of four instances.
        Scarce,
    }
}

/// What a release's program does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Quality {
    Sound,
    /// It is smaller than the others, and exits before it is healthy.
    Crashes,
    /// It stays healthy for less than `min_healthy`.
    Hangs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Release {
    pub number: u32,
    pub quality: Quality,
    pub canary: u32,
}

impl Release {
    fn parse(task: &TaskSpec) -> Option<Self> {
        let text = &task.env.iter().find(|it| it.name == "RELEASE")?.value;
        let numbers: Vec<u32> = text.split(' ').map(|word| word.parse().unwrap()).collect();
        let quality = [Quality::Sound, Quality::Crashes, Quality::Hangs][numbers[1] as usize];
        Some(Self { number: numbers[0], quality, canary: numbers[2] })
    }

    pub(crate) fn of_task(task: &Task) -> Option<Self> {
        Self::parse(task.spec.as_ref()?)
    }

    pub(crate) fn of_spec(spec: &JobSpec) -> Self {
        Self::parse(spec.steps[0].task.as_ref().unwrap()).unwrap()
    }
}

/// Whether a task is an instance of [`Kind::Actors`].
pub(crate) fn has_actors(task: &Task) -> bool {
    task.options.iter().flat_map(|options| &options.ports).any(|port| port.name == "actors")
}

impl Kind {
    /// Versions that run side by side cannot be updated in room for one, so no moment of an update is reached there.
    pub fn fits(self, room: Room) -> bool {
        (self, room) != (Self::Deployment, Room::Scarce)
    }

    /// Whether two instances of a place must never run at once.
    pub(crate) fn is_single(self) -> bool {
        self == Self::Exclusive || self.has_volumes()
    }

    pub(crate) fn has_volumes(self) -> bool {
        matches!(self, Self::Volumes | Self::Vm)
    }

    pub(crate) fn spec(self, release: Release, count: u32) -> JobSpec {
        let value = format!("{} {} {}", release.number, release.quality as u32, release.canary);
        let cpu_milli = if release.quality == Quality::Crashes { 300 } else { 600 };
        let task = TaskSpec {
            command: vec!["serve".into()],
            env: vec![EnvVar { name: "RELEASE".into(), value }],
            resources: Some(Resources { cpu_milli, memory_bytes: 64 << 20, disk_bytes: 0 }),
            ..TaskSpec::default()
        };
        let mut options = TaskOptions {
            ports: vec![Port {
                name: "http".into(),
                number: if matches!(self, Self::FixedPort | Self::Networked) { 80 } else { 0 },
            }],
            templates: vec![Template { name: "config".into(), text: "x".into(), ..Template::default() }],
            ..TaskOptions::default()
        };
        let mut update = Update {
            canary: release.canary,
            min_healthy_ms: Some(MIN_HEALTHY_MS),
            deadline_ms: DEADLINE_MS,
            before: vec!["migrate".into()],
            ..Update::default()
        };
        let mut service = Service { count, exclusive: self == Self::Exclusive, ..Service::default() };
        match self {
            Self::Plain | Self::Exclusive | Self::FixedPort => {}
            Self::Actors => options.ports[0].name = "actors".into(),
            Self::Volumes => options.volumes = vec!["data".into()],
            Self::Apart => {
                let apart = Affinity { job: "web".into(), by: "zone".into(), is_anti: true, ..Affinity::default() };
                options.scheduling = Some(Scheduling { affinities: vec![apart], ..Scheduling::default() });
            }
            Self::AllWorkers => (service.count, service.on_all_workers) = (0, true),
            Self::Deployment => service.deployment = "http".into(),
            Self::Networked => {
                let layers = vec![File { hash: "a".repeat(64), bytes: 1, name: "layer".into() }];
                options.package =
                    Some(Package { image: Some(Image { layers, ..Image::default() }), ..Package::default() });
                options.network = Some(Default::default());
            }
            Self::Vm => {
                let kernel = Some(File { hash: "a".repeat(64), bytes: 1, name: "kernel".into() });
                let ports = vec![GuestPort { name: "http".into(), number: 80 }];
                options.guest = Some(Guest { cpu: 1, memory_bytes: 64 << 20, kernel, ports, ..Guest::default() });
                (service.count, options.templates, update.before) = (1, Vec::new(), Vec::new());
            }
        }
        JobSpec {
            name: NAME.into(),
            steps: vec![JobStep { task: Some(task), options: Some(options), ..JobStep::default() }],
            service: Some(Service { update: Some(update), ..service }),
            ..JobSpec::default()
        }
    }
}
