//! What a healed cluster promises for secrets (docs/reference/secrets.md).

use std::time::Duration;

use cairn_model::error::Reject;
use cairn_model::proto::v1::{JobSpec, Secret, Template};
use cairn_sdk::client::ClientError;

use super::exercise::{Exercises, OPERATION_MAX, failed};
use super::specs::{GOOD, ONE, parts, version};
use crate::host::sealing::SimKeys;
use crate::host::timer::sleep;
use crate::oracle::disks::SECRET;
use crate::oracle::jobs::Patience;

const NAME: &str = "password";
const NEXT_KEY: u8 = SimKeys::FIRST + 1;
/// Long enough for workers to learn of a change, and for an instance to stop because of it.
const SETTLES: Duration = Duration::from_secs(15);

/// An exclusive service that answers with the secret.
fn reader(label: &str) -> JobSpec {
    let mut spec = version(ONE, GOOD, label);
    let options = parts(&mut spec).2;
    options.secrets.push(Secret { variable: "PASSWORD".into(), name: NAME.into(), ..Secret::default() });
    let text = format!("{{{{ secret('{NAME}', 'none') }}}}");
    options.templates.push(Template {
        name: "file".into(),
        text,
        optional_secrets: vec![NAME.into()],
        ..Template::default()
    });
    spec
}

impl Exercises {
    /// A secret arrives late and changes. Then its key is lost, found and rotated, which stops no instance.
    pub(super) async fn rotate_secret(&mut self) -> Result<(), String> {
        self.put(reader("good")).await?;
        let mut value = String::new();
        for _ in 0..2 {
            sleep(Duration::from_millis(self.rng.range(0, 3_000))).await;
            value = format!("{SECRET} {}", self.rng.bits());
            self.client.set_secret(NAME, value.clone()).await.map_err(failed)?;
            self.await_answer("good", &value).await?;
        }
        let deleted = self.client.delete_secret(NAME, false).await;
        let is_refused = matches!(deleted, Err(ClientError::Rejected(Reject::Conflict(_))));
        self.expect(is_refused, "a secret in use stays", || format!("{deleted:?}"));

        let before = self.answers(ONE).await?;
        self.install(&[SimKeys::FIRST, NEXT_KEY]);
        let is_resealed = async || {
            self.client.reseal_secret(NAME).await?;
            Ok(self.client.list_secrets().await?.iter().all(|row| row.sealing_key == NEXT_KEY.to_string()))
        };
        let patience = Patience::begin(OPERATION_MAX);
        while !is_resealed().await.map_err(failed)? {
            patience.pause("a secret is not resealed").await?;
        }
        self.install(&[]);
        sleep(SETTLES).await;
        self.put(reader("good again")).await?;
        sleep(SETTLES).await;
        let after = self.answers(ONE).await?;
        self.expect(after == before, "a missing sealing key stops nothing", || format!("{before:?} became {after:?}"));
        self.install(&[NEXT_KEY]);
        self.await_answer("good again", &value).await
    }

    fn install(&self, keys: &[u8]) {
        self.cluster.servers().iter().for_each(|member| member.sealing_keys.replace(keys));
    }

    async fn await_answer(&self, label: &str, value: &str) -> Result<(), String> {
        let patience = Patience::begin(OPERATION_MAX);
        loop {
            let job = self.job(ONE).await?.job.unwrap_or_default();
            let answers = self.answers(ONE).await?;
            if job.good_version == job.version && answers.iter().any(|it| it.label == label && it.file == value) {
                return Ok(());
            }
            patience.pause(&format!("{label} does not get its secret: {answers:?} of {job:?}")).await?;
        }
    }
}
