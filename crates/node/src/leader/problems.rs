//! The leader's loop that records when problems begin and end. [`cairn_control::problems::history`] decides.

use std::sync::Arc;
use std::time::Duration;

use cairn_control::problems::history::Recorder;
use cairn_model::error::Fault;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::format;
use cairn_server::Server;
use cairn_state::command;

use super::controllers::propose;
use crate::api::problem_survey::Surveyor;

/// The pause between two surveys.
const PERIOD: Duration = Duration::from_secs(10);
/// In a large cluster the pause is this many times a survey's scan of the state.
const PAUSE_PER_SCAN: u32 = 50;
const PAUSE_MAX: Duration = Duration::from_secs(40);

pub(crate) async fn record(server: Arc<Server>, surveyor: Arc<Surveyor>) -> Result<(), Fault> {
    let mut recorder = Recorder::default();
    let mut pause = PERIOD;
    loop {
        server.io.clock.sleep(pause).await;
        // A member without a leader surveys too. It records nothing, but then knows since when the leader is missing.
        let is_wanted = server.leads() || server.raft.status().leader.is_none();
        let mut survey = None;
        if is_wanted && server.reader.shared_view()?.0.format >= format::PROBLEMS {
            survey = surveyor.fresh().await.ok();
        }
        pause = survey.as_ref().map_or(PERIOD, |survey| (survey.scanned * PAUSE_PER_SCAN).clamp(PERIOD, PAUSE_MAX));
        if !server.leads() {
            recorder = Recorder::default();
            continue;
        }
        let Some(survey) = survey.filter(|survey| survey.is_confirmed) else { continue };
        let note = recorder.changes(&server.reader.shared_view()?.1, &survey.findings.problems)?;
        if let Some(note) = note {
            propose(&server, command::plain(ROOT, Kind::NoteProblems(note))).await;
        }
    }
}
