//! Masks all text about an attempt that leaves the worker: its exit, its health, and the errors of its templates and backups.
//!
//! A program may quote any value that it has ever had, so the masks of an attempt only grow, and pass to its successor on
//! the same volume. They are in memory. A shim outlives its node, and masks the values of the attempt's start. If the
//! attempt or its volume has had values that neither of them knows, the program's words are left out.

use std::collections::{BTreeMap, VecDeque};

use cairn_model::ids::Token;
use cairn_model::io::{Found, LaunchRequest};
use cairn_model::limits::SECRETS_BYTES_MAX;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::rules::service::PORT_TAKEN;
use cairn_model::rules::task::OUT_OF_MEMORY;
use xxhash_rust::xxh3::Xxh3;

use crate::executor::Observed;
use crate::mask::{self, Masks};
use crate::supervisor::health::Status;
use crate::supervisor::restart::Pause;

const NOT_QUOTED: &str = "its output is not quoted, because it may have secrets that its worker cannot mask";
/// The current and former values of one attempt, and those of all ended attempts together.
const VALUES_BYTES_MAX: usize = 4 * SECRETS_BYTES_MAX;
/// What an ended attempt takes besides its values.
const ENDED_OVERHEAD_BYTES: usize = 4_096;
/// Each round sees the same few texts again.
const CACHED_TEXTS_MAX: usize = 8;

/// Whether an attempt began before this node, and what its shim masks then.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// This node is about to start it.
    New,
    /// Its shim masks all values that it has had.
    Masked,
    /// It has had values that its shim does not mask.
    Unmasked,
}

#[derive(Default)]
pub(crate) struct Quotes {
    attempts: BTreeMap<Token, Attempt>,
    /// The last attempt that has ended on each volume, the oldest first.
    ended: VecDeque<Attempt>,
}

#[derive(Default)]
struct Attempt {
    /// Empty without one.
    volume: String,
    masks: Masks,
    bytes: usize,
    /// A hash of the values that were last added.
    current: u64,
    /// It may have had values that `masks` lack.
    is_incomplete: bool,
    /// `masks` have all values that were ever given to a program on its volume.
    covers_volume: bool,
    /// A failure of its health check quotes a program.
    has_quoting_check: bool,
    masked: BTreeMap<String, String>,
}

fn may_have_secrets(request: &LaunchRequest) -> bool {
    let mut lists = request
        .options
        .templates
        .iter()
        .flat_map(|it| [&it.keys, &it.optional_keys, &it.secrets, &it.optional_secrets]);
    !request.options.secrets.is_empty() || lists.any(|names| !names.is_empty())
}

impl Quotes {
    /// Notes the values of the assigned attempts, before these get them, and that all others have ended.
    pub(crate) fn follow<'a>(
        &mut self,
        requests: impl Iterator<Item = &'a LaunchRequest>,
        origin: impl Fn(Token) -> Origin,
    ) {
        let requests = BTreeMap::from_iter(requests.map(|request| (request.launch.token, request)));
        for (_, attempt) in self.attempts.extract_if(.., |token, _| !requests.contains_key(token)) {
            if !attempt.volume.is_empty() && attempt.bytes > 0 {
                self.ended.retain(|other| other.volume != attempt.volume);
                self.ended.push_back(attempt);
            }
        }
        while self.ended.iter().map(|attempt| attempt.bytes + ENDED_OVERHEAD_BYTES).sum::<usize>() > VALUES_BYTES_MAX {
            self.ended.pop_front();
        }
        for (token, request) in requests {
            if !self.attempts.contains_key(&token) {
                let attempt = self.begin(request, origin(token));
                self.attempts.insert(token, attempt);
            }
            self.attempts.entry(token).and_modify(|attempt| attempt.add_values(request));
        }
    }

    fn begin(&self, request: &LaunchRequest, origin: Origin) -> Attempt {
        let way = request.launch.health.as_ref().and_then(|check| check.way.as_ref());
        let mut attempt = Attempt {
            volume: request.launch.volume.clone(),
            is_incomplete: origin == Origin::Unmasked && may_have_secrets(request),
            has_quoting_check: matches!(way, Some(Way::Exec(_) | Way::Banner(_))),
            ..Attempt::default()
        };
        if attempt.volume.is_empty() {
            return attempt;
        }
        for other in self.ended.iter().chain(self.attempts.values()).filter(|it| it.volume == request.launch.volume) {
            attempt.bytes += attempt.masks.merge(&other.masks);
            attempt.covers_volume |= other.covers_volume;
        }
        // A task that borrows the volume has no placement, and only passes the masks on.
        if let Some(placement) = &request.placement {
            attempt.covers_volume |= !placement.has_former_secrets || !placement.is_made;
            attempt.is_incomplete |= !attempt.covers_volume;
        }
        // The cluster does not send the variables of an attempt that runs already.
        attempt.covers_volume &= origin == Origin::New;
        attempt
    }

    pub(crate) fn mask(&mut self, observed: &mut Observed) {
        for found in &mut observed.attempts {
            if let Some(attempt) = self.attempts.get_mut(&found.token) {
                attempt.mask_found(found);
            }
        }
        let templates = observed.templates.iter_mut().map(|(token, status)| (token, &mut status.error));
        let damage =
            observed.backups.iter_mut().filter_map(|(token, it)| Some((token, &mut it.damage.as_mut()?.finding)));
        for (token, text) in templates.chain(damage) {
            if let Some(attempt) = self.attempts.get_mut(token) {
                *text = attempt.mask(text);
            }
        }
    }
}

impl Attempt {
    fn add_values(&mut self, request: &LaunchRequest) {
        let mut hash = Xxh3::new();
        for value in mask::values(request) {
            hash.update(value.as_bytes());
            hash.update(b"\n");
        }
        if std::mem::replace(&mut self.current, hash.digest()) == hash.digest() {
            return;
        }
        if self.bytes > VALUES_BYTES_MAX {
            self.masks = Masks::default();
            self.bytes = 0;
            self.is_incomplete = true;
            self.covers_volume = false;
        }
        self.bytes += self.masks.add(mask::values(request));
        self.masked.clear();
    }

    fn mask_found(&mut self, found: &mut Found) {
        if let Some(exit) = &mut found.exit {
            let is_quote = exit.reason() == Reason::Exited && exit.code != Some(0) && !exit.message.is_empty();
            // The cluster decides by the words of `OUT_OF_MEMORY` and `PORT_TAKEN`.
            exit.message = match exit.message.strip_prefix(OUT_OF_MEMORY) {
                Some(rest) if self.is_incomplete && !rest.is_empty() => OUT_OF_MEMORY.into(),
                Some(rest) => format!("{OUT_OF_MEMORY}{}", self.mask(rest)),
                None if is_quote && self.is_incomplete => NOT_QUOTED.into(),
                None => Vec::from_iter(exit.message.split(PORT_TAKEN).map(|part| self.mask(part))).join(PORT_TAKEN),
            };
        }
        if let Some((_, trouble)) = &mut found.health
            && !["", &Status::starting().error, &Pause::health().error].contains(&trouble.as_str())
        {
            *trouble = if self.has_quoting_check && self.is_incomplete {
                sometimes!("the words of a program were left out, because they could not be masked");
                format!("the check fails; {NOT_QUOTED}")
            } else {
                self.mask(trouble)
            };
        }
    }

    fn mask(&mut self, text: &str) -> String {
        if self.bytes == 0 || text.is_empty() {
            return text.into();
        }
        if self.masked.len() >= CACHED_TEXTS_MAX {
            self.masked.clear();
        }
        self.masked.entry(text.into()).or_insert_with(|| self.masks.apply(text)).clone()
    }
}
