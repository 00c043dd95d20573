//! `cairn compose pull`, and what `down`, `start`, `stop` and `restart` print.

use cairn_compose::Project;
use cairn_model::rules::namespace;
use cairn_operate::compose::down::Down;
use cairn_operate::compose::{Cluster, control};
use serde::Serialize;

use super::source::{installed_builder, read_cluster};
use crate::workstation::ThisMachine;
use crate::{Connection, Failure, Output, output};

pub(super) fn print_jobs(output: Output, cluster: &Cluster<'_>, verb: &str, jobs: &[String]) {
    #[derive(Serialize)]
    struct View<'a> {
        project: &'a str,
        jobs: &'a [String],
    }
    let names = if jobs.is_empty() { "nothing".into() } else { jobs.join(", ") };
    let document = View { project: &cluster.project, jobs };
    output::told(output, &document, jobs, format_args!("{verb} {names}"));
}

pub(super) fn print_down(output: Output, cluster: &Cluster<'_>, Down { jobs, volumes }: &Down, volumes_deleted: bool) {
    #[derive(Serialize)]
    struct View<'a> {
        project: &'a str,
        jobs: &'a [String],
        volumes: &'a [String],
        volumes_deleted: bool,
    }
    let project = &cluster.project;
    let state = if jobs.is_empty() {
        format!("has no jobs in the namespace {}", namespace::of(&cluster.client.qualified(project)))
    } else {
        "is down".into()
    };
    let fate = if volumes_deleted { "deleted" } else { "kept" };
    let data =
        if volumes.is_empty() { String::new() } else { format!("; the volumes of {} are {fate}", volumes.join(", ")) };
    let document = View { project, jobs, volumes, volumes_deleted };
    output::told(
        output,
        &document,
        &[project, &jobs.len().to_string()],
        format_args!("project {project} {state}{data}"),
    );
}

#[derive(clap::Args)]
pub(crate) struct Pull {
    /// Names of services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Also pull the images of the services that these depend on
    #[arg(long)]
    include_deps: bool,
    /// Go on after an image that cannot be pulled, and exit with 0
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Do not list the images
    #[arg(short, long)]
    quiet: bool,
    /// Accepted for Docker's sake: this is the default
    #[arg(long)]
    ignore_buildable: bool,
}

impl Pull {
    pub(super) async fn run(&self, connection: &Connection, mut project: Project) -> Result<(), Failure> {
        #[derive(Serialize)]
        struct View<'a> {
            image: &'a str,
            digest: &'a str,
        }
        project.activate(&self.services)?;
        let Self { include_deps, ignore_pull_failures, .. } = *self;
        let pull = control::Pull {
            services: &self.services,
            include_deps,
            ignore_pull_failures,
            builder: installed_builder(),
        };
        let images = pull.run(read_cluster(connection, &project.name).await?, &ThisMachine::default(), project).await?;
        match connection.output {
            _ if self.quiet => {}
            Output::Json => output::json_list(images.iter().map(|it| View { image: &it.name, digest: &it.digest })),
            format => {
                let rows = Vec::from_iter(images.iter().map(|it| vec![&it.name, &it.digest]));
                output::table(format, &["IMAGE", "DIGEST"], &rows);
            }
        }
        Ok(())
    }
}
