//! Spans and their W3C Trace Context. `cairn-metrics` exports them.

use std::fmt;
use std::time::Duration;

use crate::proto::v1::Run;
use crate::time::WallTime;

/// The header with a call's context.
pub const HEADER: &str = "traceparent";
/// The variable with a program's context.
pub const VARIABLE: &str = "TRACEPARENT";

/// Names a span within its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    #[doc(hidden)]
    pub trace: u128,
    #[doc(hidden)]
    pub span: u64,
    /// 0: none, or not known.
    #[doc(hidden)]
    pub parent: u64,
    #[doc(hidden)]
    pub sampled: bool,
    /// The trace has begun on this node, so no parent has decided whether it is sampled.
    is_new_trace: bool,
}

impl Context {
    /// Reads `version-trace-span-flags`. Later versions may have more fields.
    #[doc(hidden)]
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split('-');
        let mut hex = |digits: usize| {
            let is_hex = |field: &&str| {
                field.len() == digits && field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
            };
            u128::from_str_radix(fields.next().filter(is_hex)?, 16).ok()
        };
        let (version, trace, span, flags) = (hex(2)?, hex(32)?, hex(16)? as u64, hex(2)?);
        let is_valid = version != 0xff && trace != 0 && span != 0 && (version > 0 || fields.next().is_none());
        is_valid.then_some(Self { trace, span, parent: 0, sampled: flags & 1 == 1, is_new_trace: false })
    }

    /// Creates a child span of `parent`, or the root span of a new trace. `bits` must be unique.
    #[doc(hidden)]
    pub fn below(parent: Option<Self>, bits: u128) -> Self {
        let parent =
            parent.unwrap_or(Self { trace: bits.max(1), span: 0, parent: 0, sampled: true, is_new_trace: true });
        Self { span: ((bits >> 64) as u64).max(1), parent: parent.span, ..parent }
    }

    /// Samples a share of the new traces. The trace id decides, so nodes with the same ratio agree.
    #[doc(hidden)]
    pub fn sampled_at(self, ratio: f64) -> Self {
        let is_chosen = f64::from(self.trace as u32) < ratio * (f64::from(u32::MAX) + 1.0);
        Self { sampled: self.sampled && (is_chosen || !self.is_new_trace), ..self }
    }

    /// The span of a workflow's run. Its ids follow from the run's row, so every member finds the same.
    #[doc(hidden)]
    pub fn of_run(run: &Run) -> Self {
        Self::below(Self::parse(&run.trace), xxhash_rust::xxh3::xxh3_128(&[&run.key[..], b"span"].concat()))
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, u8::from(self.sampled))
    }
}

/// A call or an attempt that has ended.
pub struct Span {
    /// The ids of the trace, the span and its parent, and the sampling decision.
    pub context: Context,
    /// The operation name that the collector receives.
    pub name: String,
    /// A call is exported with the span kind `Server`, anything else as `Consumer`.
    pub is_call: bool,
    /// The start, in wall-clock time.
    pub began: WallTime,
    /// The time from `began` to the end.
    pub took: Duration,
    /// Key-value pairs that are exported with the span.
    pub attributes: Vec<(&'static str, String)>,
    /// Why the operation failed; `None` if it succeeded.
    pub error: Option<String>,
}

impl Span {
    /// The span of a run that ends `now`. `error` is empty if it has succeeded.
    #[doc(hidden)]
    pub fn of_run(run: &Run, error: &str, now: WallTime) -> Self {
        let began = WallTime(run.started_at_ms.min(now.0));
        Self {
            context: Context::of_run(run),
            name: format!("workflow {}", run.workflow),
            is_call: false,
            began,
            took: Duration::from_millis(now.0 - began.0),
            attributes: Self::run_attributes(run),
            error: (!error.is_empty()).then(|| error.into()),
        }
    }

    /// The attributes of all spans of a run.
    #[doc(hidden)]
    pub fn run_attributes(run: &Run) -> Vec<(&'static str, String)> {
        vec![
            ("cairn.workflow.name", run.workflow.clone()),
            ("cairn.workflow.run", run.id.clone()),
            ("cairn.workflow.version", run.version.to_string()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::Context;

    #[test]
    fn the_ratio_decides_only_without_a_parent() {
        let count = |parent, ratio| {
            let spans = (0..1_000_u32).map(|at| Context::below(parent, xxhash_rust::xxh3::xxh3_128(&at.to_le_bytes())));
            spans.filter(|span| Context::below(Some(*span), 1).sampled_at(ratio).sampled).count()
        };
        assert_eq!((count(None, 0.0), count(None, 1.0)), (0, 1_000));
        assert!((200..300).contains(&count(None, 0.25)));
        let parent = |flags| Context::parse(&format!("00-{:032x}-{:016x}-{flags}", 1, 1));
        assert_eq!((count(parent("01"), 0.0), count(parent("00"), 1.0)), (1_000, 0));
    }

    #[test]
    fn contexts_are_read_strictly() {
        let text = "00-000000000000000000000000000000ab-00000000000000cd-01";
        assert_eq!(Context::parse(text).unwrap().to_string(), text);
        assert_eq!(Context::parse(&format!("01{}-more", &text[2..])), Context::parse(text));
        for (part, bad) in
            [("ab", "00"), ("cd", "00"), ("ab", "AB"), ("00-", "ff-"), ("-01", "-01-"), ("-01", "-+1"), ("-01", "")]
        {
            assert_eq!(Context::parse(&text.replacen(part, bad, 1)), None, "{bad}");
        }
    }
}
