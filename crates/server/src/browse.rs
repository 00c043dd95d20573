//! Searches, counts and orders tasks, runs, objects and tuples for the dashboard. A query scans its whole table on the
//! pool, and holds one page in memory.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use cairn_model::error::Reject;
use cairn_model::natural;
use cairn_model::proto::v1::browse::Table as Browsed;
use cairn_model::proto::v1::browse_reply::{Object, StateCount};
use cairn_model::proto::v1::tuple_field::Value;
use cairn_model::proto::v1::{Browse, BrowseReply, Head, NamespacePermission, ObjectSize, TaskSpec};
use cairn_model::rules::auth::{DASHBOARD_ROLE, Rights};
use cairn_model::rules::kv::{NoAnswer, prefix_end};
use cairn_state::schema::TASKS;
use cairn_state::table::{View, number_key};
use cairn_state::{namespace, task, tuple, workflow};

use crate::query::Query;

const PAGE_ROWS: usize = 100;
/// For a page that the browser sorts.
const PAGE_ROWS_MAX: usize = 1_000;
/// For a listing of all objects, whose rows are short. Each page is a scan.
const OBJECT_ROWS_MAX: usize = 10_000;
const SEARCH_BYTES_MAX: usize = 256;
/// What a row shows of a command, or of a tuple's string.
const TEXT_BYTES_MAX: usize = 200;

impl Query for Browse {
    type Answer = BrowseReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<BrowseReply, NoAnswer> {
        let invalid = |field: &str, why| Err(Reject::Invalid { field: field.into(), why }.into());
        match &self.table {
            _ if self.search.len() > SEARCH_BYTES_MAX => {
                invalid("search", format!("{} bytes; at most {SEARCH_BYTES_MAX}", self.search.len()))
            }
            None => invalid("table", "missing, or from a newer version".into()),
            Some(Browsed::Tasks(worker)) => tasks(self, *worker, rows, rights),
            Some(Browsed::Runs(workflow)) => runs(self, workflow, rows, rights),
            Some(Browsed::Objects(service)) => objects(self, service, rows, rights),
            Some(Browsed::Tuples(space)) => tuples(self, space, head, rows, rights),
        }
    }
}

fn tasks(asked: &Browse, worker: u64, rows: &View, rights: Rights<'_>) -> Result<BrowseReply, NoAnswer> {
    rights.in_namespace(None, NamespacePermission::View)?;
    let mut page = Page::new(asked);
    TASKS.all().each(rows, |mut task| {
        let is_there = worker == 0 || task.attempts.last().is_some_and(|attempt| attempt.worker == worker);
        if is_there && rights.in_namespace(Some(namespace::of_task(&task)), NamespacePermission::View).is_ok() {
            let TaskSpec { name, command, resources, .. } = task.spec.take().unwrap_or_default();
            let command = command.join(" ");
            let worker = task.attempts.last().map(|it| format!("worker {}", it.worker)).unwrap_or_default();
            let text = format!("{} {name} {command} {worker}", task.id);
            task.spec = Some(TaskSpec { name, command: vec![abridged(&command)], resources, ..TaskSpec::default() });
            task.options = None;
            task.attempts.drain(..task.attempts.len().saturating_sub(1));
            let state = task.phase().as_str_name().trim_start_matches("TASK_PHASE_");
            page.offer(&text, state, number_key(!task.id).into(), task);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let (tasks, reply) = page.finish();
    Ok(BrowseReply { tasks, ..reply })
}

fn runs(asked: &Browse, workflow: &str, rows: &View, rights: Rights<'_>) -> Result<BrowseReply, NoAnswer> {
    let mut page = Page::new(asked);
    workflow::runs_of(workflow).each(rows, |mut run| {
        let is_in_time =
            run.started_at_ms >= asked.since_ms && (asked.until_ms == 0 || run.started_at_ms < asked.until_ms);
        if is_in_time && workflow::may_view(rights, &run.workflow, &run.id) {
            let name = format!("{}/{}", run.workflow, run.id);
            (run.timers, run.children, run.promises) = Default::default();
            // One failing step is enough to list the run as failing.
            run.pending.retain(|call| call.attempts > 0);
            run.pending.truncate(1);
            if let Some(invocation) = &mut run.invocation {
                invocation.stack_trace.clear();
            }
            let text = [&*name, &run.waits_for, &run.trouble, &run.blocked].join(" ");
            page.offer(&text, workflow::state_name(run.state()), natural::key(&name), run);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let (runs, reply) = page.finish();
    Ok(BrowseReply { runs, ..reply })
}

fn objects(asked: &Browse, service: &str, rows: &View, rights: Rights<'_>) -> Result<BrowseReply, NoAnswer> {
    let mut page = Page { most: (asked.rows as usize).clamp(PAGE_ROWS, OBJECT_ROWS_MAX), ..Page::new(asked) };
    workflow::object::each_object(rows, service, |service, key, ObjectSize { entries, bytes }| {
        let prefix = workflow::path(service, &format!("{key}/"));
        if rights.holds(DASHBOARD_ROLE) || rights.read(&prefix, &prefix_end(&prefix)).is_ok() {
            let name = format!("{service}/{key}");
            let object = Object { service: service.into(), key: key.into(), entries, bytes };
            page.offer(&name, "", natural::key(&name), object);
        }
    })?;
    let (objects, reply) = page.finish();
    Ok(BrowseReply { objects, ..reply })
}

fn tuples(asked: &Browse, space: &str, head: &Head, rows: &View, rights: Rights<'_>) -> Result<BrowseReply, NoAnswer> {
    let mut page = Page::new(asked);
    tuple::each(head, rows, space, rights, |mut tuple| {
        let words = tuple.fields.iter_mut().map(|field| match &mut field.value {
            Some(Value::String(text)) => std::mem::replace(text, abridged(text)),
            Some(Value::Integer(number)) => number.to_string(),
            Some(Value::Float(number)) => number.to_string(),
            Some(Value::Boolean(truth)) => truth.to_string(),
            None => "null".into(),
        });
        let text = words.collect::<Vec<_>>().join(" ");
        let state = if tuple.held_until_ms > 0 { "held" } else { "available" };
        page.offer(&text, state, number_key(tuple.id).into(), tuple);
    })?;
    let (tuples, reply) = page.finish();
    Ok(BrowseReply { tuples, ..reply })
}

fn abridged(text: &str) -> String {
    if text.len() > TEXT_BYTES_MAX { format!("{}…", task::cut(text, TEXT_BYTES_MAX)) } else { text.into() }
}

/// Selects the matching rows with the lowest keys after the cursor.
struct Page<'a, T> {
    asked: &'a Browse,
    words: Vec<String>,
    counts: BTreeMap<&'static str, u64>,
    rows: BTreeMap<Vec<u8>, Box<T>>,
    most: usize,
    has_more: bool,
}

impl<'a, T> Page<'a, T> {
    fn new(asked: &'a Browse) -> Self {
        let words = asked.search.split_whitespace().map(str::to_lowercase).collect();
        let most = (asked.rows as usize).clamp(PAGE_ROWS, PAGE_ROWS_MAX);
        Self { asked, words, counts: BTreeMap::new(), rows: BTreeMap::new(), most, has_more: false }
    }

    fn offer(&mut self, text: &str, state: &'static str, key: Vec<u8>, row: T) {
        let text = if self.words.is_empty() { String::new() } else { format!("{text} {state}").to_lowercase() };
        if !self.words.iter().all(|word| text.contains(word)) {
            return;
        }
        *self.counts.entry(state).or_default() += 1;
        if (self.asked.state.is_empty() || self.asked.state.eq_ignore_ascii_case(state)) && key > self.asked.after {
            self.rows.insert(key, Box::new(row));
        }
        if self.rows.len() > self.most {
            self.rows.pop_last();
            self.has_more = true;
        }
    }

    fn finish(self) -> (Vec<T>, BrowseReply) {
        let next = self.rows.keys().next_back().filter(|_| self.has_more).cloned().unwrap_or_default().into();
        let states = self.counts.into_iter().map(|(state, count)| StateCount { state: state.to_lowercase(), count });
        let rows = self.rows.into_values().map(|row| *row).collect();
        (rows, BrowseReply { states: states.collect(), next, ..BrowseReply::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_have_each_match_once_and_in_order() {
        let mut asked = Browse { search: "RUN 1".into(), state: "even".into(), ..Browse::default() };
        let matches: Vec<usize> = (0..2_000).filter(|number: &usize| number.to_string().contains('1')).collect();
        let mut found = Vec::new();
        while found.is_empty() || !asked.after.is_empty() {
            let mut page = Page::new(&asked);
            for number in (0..2_000).map(|at| at * 7 % 2_000) {
                let name = format!("run-{number}");
                page.offer(&name, ["even", "odd"][number % 2], natural::key(&name), number);
            }
            let (rows, reply) = page.finish();
            assert!((1..=PAGE_ROWS).contains(&rows.len()));
            assert_eq!(reply.states.iter().map(|it| it.count as usize).sum::<usize>(), matches.len());
            found.extend(rows);
            asked.after = reply.next;
        }
        assert!(found.into_iter().eq(matches.into_iter().filter(|number| number % 2 == 0)));
    }
}
