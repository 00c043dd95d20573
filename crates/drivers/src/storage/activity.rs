//! Counts the files that transfers of volumes have handled, so that a move with many of them is not taken for stalled.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

/// A pass over all files of a volume.
#[derive(Clone, Copy)]
pub(super) enum Pass {
    List,
    Prepare,
    Finish,
}

#[derive(Default)]
pub(super) struct Activity(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    total: u64,
    /// The furthest that each pass over a directory has come. A pass that keeps failing must not look like progress.
    furthest: BTreeMap<PathBuf, [u64; 3]>,
}

impl Activity {
    pub(super) fn total(&self) -> u64 {
        self.lock().total
    }

    /// Returns the function that a pass calls for each file.
    pub(super) fn counter(&self, dir: &Path, pass: Pass) -> impl FnMut() {
        let mut done = 0;
        move || {
            done += 1;
            let counts = &mut *self.lock();
            let furthest = &mut counts.furthest.entry(dir.into()).or_default()[pass as usize];
            if done > *furthest {
                *furthest = done;
                counts.total += 1;
            }
        }
    }

    /// The transfer of this directory has ended, or a new one begins.
    pub(super) fn forget(&self, dir: &Path) {
        self.lock().furthest.remove(dir);
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().expect("no code panics while it holds the counts")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_pass_counts_only_beyond_the_earlier_one() {
        let activity = Activity::default();
        let total_after = |pass, files| {
            let mut count = activity.counter(Path::new("volume"), pass);
            (0..files).for_each(|_| count());
            activity.total()
        };
        assert_eq!(
            [total_after(Pass::Prepare, 3), total_after(Pass::Prepare, 4), total_after(Pass::Finish, 2)],
            [3, 4, 6]
        );
        activity.forget(Path::new("volume"));
        assert_eq!(total_after(Pass::Prepare, 1), 7);
    }
}
