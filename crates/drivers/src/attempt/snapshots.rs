//! Snapshot orders that do not come from the log, as numbered files: the node writes `order-<n>`, the shim replies with
//! `answer-<n>`. Released clients and released shims know no others.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use cairn_model::io::SnapshotOrder;
use cairn_model::proto::v1::Snapshot;
use cairn_worker::supervisor::vm::Answer;
use serde::{Deserialize, Serialize};

use super::{CONSOLE, read_exit};
use crate::storage::atomic::replace;

const ORDER: &str = "order-";
/// An order in progress, which keeps its number from being reused. Released shims delete the order instead.
const TAKEN: &str = "taken-";
const ANSWER: &str = "answer-";
/// The node withdraws an order that the shim has not taken after this time.
const ORDER_TIMEOUT: Duration = Duration::from_secs(20);
/// Older answers that stay for clients which have not polled yet.
const ANSWERS_KEPT: u64 = 64;

#[derive(Deserialize, Serialize)]
#[serde(remote = "SnapshotOrder")]
enum OrderFile {
    Save(String),
    Load(String),
    Delete(String),
    List,
}

/// For each snapshot: its name, its time in seconds since the Unix epoch, and the bytes of its memory.
type AnswerFile = Result<Vec<(String, u64, u64)>, String>;

/// Writes an order, and returns its number. Fails with `NotFound` unless the attempt is a running VM.
pub(crate) fn submit(dir: &Path, order: &SnapshotOrder) -> io::Result<u64> {
    if !dir.join(CONSOLE).exists() || read_exit(dir)?.is_some() {
        return Err(io::ErrorKind::NotFound.into());
    }
    // Listed in the order in which a number moves through them, so that none is missed.
    let number = [ORDER, TAKEN, ANSWER].into_iter().flat_map(|prefix| numbers(dir, prefix)).max().unwrap_or(0) + 1;
    let json = OrderFile::serialize(order, serde_json::value::Serializer)?;
    replace(dir, &format!("{ORDER}{number}"), json.to_string().as_bytes(), false)?;
    Ok(number)
}

/// Takes the oldest order, with its number.
pub(crate) fn take(dir: &Path) -> Option<(u64, io::Result<SnapshotOrder>)> {
    let number = numbers(dir, ORDER).into_iter().min()?;
    let taken = dir.join(format!("{TAKEN}{number}"));
    fs::rename(dir.join(format!("{ORDER}{number}")), &taken).ok()?;
    let parse = |bytes: Vec<u8>| Ok(OrderFile::deserialize(&mut serde_json::Deserializer::from_slice(&bytes))?);
    Some((number, fs::read(taken).and_then(parse)))
}

pub(crate) fn write_answer(dir: &Path, number: u64, outcome: &Answer) -> io::Result<()> {
    let row = |snapshot: Snapshot| (snapshot.name, snapshot.at_ms / 1_000, snapshot.bytes);
    let answer: AnswerFile = outcome.clone().map(|all| all.into_iter().map(row).collect());
    replace(dir, &format!("{ANSWER}{number}"), &serde_json::to_vec(&answer)?, false)?;
    let _ = fs::remove_file(dir.join(format!("{TAKEN}{number}")));
    Ok(())
}

/// Returns `None` while the order is pending. Fails with `NotFound` if the VM ended without answering.
pub(crate) fn read_answer(dir: &Path, number: u64) -> io::Result<Option<Answer>> {
    let answer: AnswerFile = match fs::read(dir.join(format!("{ANSWER}{number}"))) {
        Ok(bytes) => serde_json::from_slice(&bytes)?,
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Err(_) if read_exit(dir)?.is_some() => return Err(io::ErrorKind::NotFound.into()),
        Err(_) => {
            let order = dir.join(format!("{ORDER}{number}"));
            let written = fs::metadata(&order).and_then(|order| order.modified()).ok();
            let is_overdue = written.and_then(|at| at.elapsed().ok()).is_some_and(|age| age >= ORDER_TIMEOUT);
            if !is_overdue || fs::remove_file(order).is_err() {
                return Ok(None);
            }
            Err(format!("the VM was busy or unresponsive for {ORDER_TIMEOUT:?}; try again"))
        }
    };
    for old in numbers(dir, ANSWER).into_iter().filter(|old| *old < number.saturating_sub(ANSWERS_KEPT)) {
        let _ = fs::remove_file(dir.join(format!("{ANSWER}{old}")));
    }
    let snapshot = |(name, at_s, bytes)| Snapshot { name, at_ms: at_s * 1_000, bytes };
    Ok(Some(answer.map(|all| all.into_iter().map(snapshot).collect())))
}

fn numbers(dir: &Path, prefix: &str) -> Vec<u64> {
    let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.filter_map(|name| name.to_str()?.strip_prefix(prefix)?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_orders_get_their_own_answers() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(dir.join(CONSOLE), "").unwrap();
        let first = submit(dir, &SnapshotOrder::Save("a".into())).unwrap();
        assert_eq!(fs::read_to_string(dir.join("order-1")).unwrap(), r#"{"Save":"a"}"#, "as released shims read it");
        assert_eq!(take(dir).unwrap().1.unwrap(), SnapshotOrder::Save("a".into()));
        let second = submit(dir, &SnapshotOrder::List).unwrap();
        write_answer(dir, first, &Err("full".into())).unwrap();
        assert_eq!(read_answer(dir, second).unwrap(), None);
        write_answer(dir, take(dir).unwrap().0, &Ok(vec![])).unwrap();
        assert_eq!(read_answer(dir, second).unwrap(), Some(Ok(vec![])));
        assert_eq!(read_answer(dir, first).unwrap(), Some(Err("full".into())));
    }
}
