//! What the fuzz targets share: the format of their inputs, and their starting corpus.
//!
//! Random bytes seldom get past a decoder. So each target generates valid inputs when it starts, and libFuzzer mutates those.

use std::cell::RefCell;
use std::path::PathBuf;
use std::rc::Rc;

use cairn_harness::{Area, Mix, Observer, Setup, World};
use cairn_model::entry::{Entry, Outcome};
use cairn_model::io::{Rng, RngStream};

/// Separates the parts of an input. Unlike a length, it stays right when the fuzzer inserts or removes bytes.
const SEPARATOR: &[u8] = b"\xffCUT";

/// The parts of an input. There is at least one.
pub fn split(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some(at) = memchr::memmem::find(input, SEPARATOR) {
        parts.push(&input[..at]);
        input = &input[at + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

/// The input that has these parts.
pub fn join(parts: &[Vec<u8>]) -> Vec<u8> {
    parts.join(SEPARATOR)
}

/// Writes a target's starting inputs into the corpus directory on libFuzzer's command line. A command that only replays
/// files or merges corpora gets none.
pub fn write_corpus(generate: impl FnOnce() -> Vec<Vec<u8>>) {
    let arguments = Vec::from_iter(std::env::args_os().skip(1).map(PathBuf::from));
    if arguments.iter().any(|argument| argument.to_string_lossy().starts_with("-merge")) {
        return;
    }
    let Some(corpus) = arguments.iter().find(|argument| argument.is_dir()) else { return };
    for (number, input) in generate().into_iter().enumerate() {
        let path = corpus.join(format!("start-{number}"));
        std::fs::write(&path, input).unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
    }
}

/// The randomness of one starting input.
pub fn rng(seed: u8) -> RngStream {
    Rng::from_seed([seed; 32]).stream("corpus")
}

/// A control plane that keeps its log.
pub struct Recording {
    /// The cluster and its workers.
    pub world: World,
    log: Rc<Log>,
}

#[derive(Default)]
struct Log(RefCell<Vec<Entry>>);

impl Observer for Log {
    fn on_violation(&self, promise: &'static str, what: String) -> ! {
        panic!("{promise}: {what}")
    }

    fn on_entry(&self, entry: &Entry, _: &Outcome, _: u64) {
        self.0.borrow_mut().push(entry.clone());
    }
}

impl Recording {
    /// Founds a cluster with workers in this format.
    pub fn found(format: u32) -> Self {
        let log = Rc::new(Log::default());
        Self { world: World::new(Setup::empty(format, 0), log.clone()), log }
    }

    /// Applies plausible commands of one area, which the seed chooses.
    pub fn run(&mut self, seed: u8, steps: usize) {
        let areas: [&[Area]; 3] = [&[Area::Store], &[Area::Work], &[Area::Runs]];
        let mix = Mix { faults_permille: 0, has_extremes: false, ..Mix::forged(areas[usize::from(seed) % 3]) };
        let mut rng = rng(seed);
        for _ in 0..steps {
            self.world.step(&mix.step(&mut rng));
        }
    }

    /// The entries since the last call.
    pub fn take_log(&mut self) -> Vec<Entry> {
        self.log.0.take()
    }
}
