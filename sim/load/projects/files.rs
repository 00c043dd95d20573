//! The Compose project of the drill, and what a user's checkout of it may lack.

use std::rc::Rc;

use cairn_compose::checkout::MemoryCheckout;
use cairn_compose::{Project, Source};
use cairn_model::error::Fault;
use cairn_model::io::RngStream;

use crate::load::services::specs::GOOD;

pub(super) const NAME: &str = "shop";
pub(super) const SITE: &str = "shop.test";
pub(super) const REPOSITORY: &str = "s3:backups/shop";
/// The fixed port, which `web` has unless there is a proxy.
pub(super) const PORT: u16 = 8_080;

/// What each service answers with, and what else a commit may change.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Release {
    pub(super) db: String,
    pub(super) web: String,
    /// The service that is in front of `web`, if there is one.
    pub(super) proxy: Option<String>,
    pub(super) web_command: &'static str,
    pub(super) repository: &'static str,
    /// The shell has the variables of the route and of the backups.
    pub(super) has_variables: bool,
    /// The checkout has the file with the route and the backups.
    pub(super) has_override: bool,
    /// The database's service has another name than at first.
    pub(super) is_renamed: bool,
}

impl Release {
    pub(super) fn first() -> Self {
        let label = String::from("first");
        Self {
            db: label.clone(),
            web: label,
            proxy: None,
            web_command: GOOD,
            repository: REPOSITORY,
            has_variables: true,
            has_override: true,
            is_renamed: false,
        }
    }

    /// A sound commit that changes `web`, and perhaps more.
    pub(super) fn next(&self, rng: &mut RngStream) -> Self {
        let label = format!("v{}", rng.bits());
        let db = if rng.chance(400) { label.clone() } else { self.db.clone() };
        let proxy = if self.proxy.is_some() || rng.chance(250) { Some(label.clone()) } else { None };
        Self { db, web: label, proxy, is_renamed: rng.chance(200), ..Self::first() }
    }

    pub(super) fn load(&self) -> Result<Project, Fault> {
        let Self { db, web, web_command, .. } = self;
        let (db_name, renamed) = if self.is_renamed { ("store", "x-cairn-renamed-from: db,") } else { ("db", "") };
        let published = format!("{PORT}:80");
        let web_port = if self.proxy.is_some() { "80" } else { &published };
        let proxy = self.proxy.as_ref().map_or(String::new(), |label| {
            format!(
                "proxy: {{ <<: *box, environment: {{ LABEL: {label} }}, ports: ['{published}'], depends_on: [web] }}"
            )
        });
        let main = format!(
            "
name: {NAME}
x-box: &box {{ image: box, command: {GOOD}, stop_grace_period: 1s, deploy: {{ update_config: {{ monitor: 1s }} }} }}
volumes: {{ data: , uploads: }}
services:
  {db_name}: {{ <<: *box, {renamed} command: {GOOD} teller, environment: {{ LABEL: {db} }}, ports: ['5432'], volumes: ['data:/data'] }}
  files: {{ <<: *box, command: {GOOD} teller, volumes: ['uploads:/uploads'] }}
  migrate: {{ <<: *box, command: sim 300 0, restart: on-failure, depends_on: [{db_name}] }}
  web:
    <<: *box
    command: {web_command}
    environment: {{ LABEL: {web} }}
    ports: ['{web_port}']
    depends_on: {{ migrate: {{ condition: service_completed_successfully }} }}
    x-cairn: {{ update: {{ deadline: 30s }} }}
  {proxy}
"
        );
        let live = "
x-backup: &backup { to: '${BUCKET}', group: shop, freeze_limit: 2s, env: { RESTIC_PASSWORD: password } }
services:
  web: { x-cairn: { route: { hosts: ['${SITE}'], port: 80, tls: false } } }
  DB: { x-cairn: { backup: { <<: *backup, before: update } } }
  files: { x-cairn: { backup: *backup } }
";
        let mut checkout = MemoryCheckout::default();
        checkout.files.insert("/shop/compose.yaml".into(), main);
        if self.has_override {
            checkout.files.insert("/shop/compose.override.yaml".into(), live.replace("DB", db_name));
        }
        if self.has_variables {
            checkout.variables = [("SITE".into(), SITE.into()), ("BUCKET".into(), self.repository.into())].into();
        }
        Source { project_directory: Some("/shop".into()), ..Source::default() }.load(Rc::new(checkout))
    }
}
