//! The [layouts](Layout) of the service volumes that are being sent or received. A transfer reads or writes in many
//! calls, and a layout takes too long to make for each.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use super::tree::Layout;

/// The layouts that are kept. More transfers at once still work, slowly.
const KEPT: usize = 4;

/// The newest last, each with the directory that it describes.
#[derive(Default)]
pub(super) struct Listings(Mutex<VecDeque<(PathBuf, Arc<Layout>)>>);

impl Listings {
    /// The layout of a directory, which `make` gives unless one is kept that `is_good`.
    pub(super) fn get(
        &self,
        dir: &Path,
        is_good: impl Fn(&Layout) -> bool,
        make: impl FnOnce() -> io::Result<Layout>,
    ) -> io::Result<Arc<Layout>> {
        if let Some((_, layout)) = self.lock().iter().find(|(other, layout)| other == dir && is_good(layout)) {
            return Ok(layout.clone());
        }
        self.forget(dir);
        let (layout, mut kept) = (Arc::new(make()?), self.lock());
        kept.push_back((dir.into(), layout.clone()));
        if kept.len() > KEPT {
            kept.pop_front();
        }
        Ok(layout)
    }

    pub(super) fn forget(&self, dir: &Path) {
        self.lock().retain(|(other, _)| other != dir);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(PathBuf, Arc<Layout>)>> {
        self.0.lock().expect("no code panics while it holds the layouts")
    }
}
