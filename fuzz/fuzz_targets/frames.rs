//! Whatever a deployment sends, and however it is cut, there are the same frames or an error; a command is replayed as a
//! command of its type, and stays the same from then on; and a manifest is read or refused.
//!
//! The first byte of an input is the size of the pieces, and the rest is the stream.

#![no_main]

use cairn_fuzz::write_corpus;
use cairn_server::invoker::commands::replayed;
use cairn_server::invoker::discovery;
use cairn_server::invoker::frame::{Decoder, Frame};
use libfuzzer_sys::fuzz_target;

const FIRST_COMMAND: u16 = 0x0400;
const MANIFEST: &str = r#"{"protocolMode":"BIDI_STREAM","minProtocolVersion":5,"maxProtocolVersion":7,"services":[
{"name":"a","ty":"VIRTUAL_OBJECT","abortTimeout":1,"enableLazyState":true,"retryPolicyExponentiationFactor":2.0,"handlers":[
{"name":"b","ty":"SHARED","output":{"contentType":"a/b"},"retryPolicyMaxAttempts":3,"retryPolicyOnMaxAttempts":"KILL"}]},
{"name":"c","ty":"WORKFLOW","handlers":[{"name":"run","ty":"WORKFLOW","workflowCompletionRetention":1}]}]}"#;

fn frames<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> Vec<Result<Frame, String>> {
    let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
    for piece in pieces {
        decoder.push(piece);
        while let Some(frame) = decoder.pop().transpose() {
            frames.push(frame);
            if frames.last().is_some_and(Result::is_err) {
                return frames;
            }
        }
    }
    frames
}

fuzz_target!(init: write_corpus(corpus), |input: &[u8]| {
    let Some((&cut, stream)) = input.split_first() else { return };
    let whole = frames([stream].into_iter());
    assert_eq!(frames(stream.chunks(usize::from(cut) + 1)), whole);
    // The fuzzer need not find a valid header.
    let bare = Frame { kind: FIRST_COMMAND + u16::from(cut % 32), wants_ack: false, body: stream.to_vec().into() };
    for frame in whole.into_iter().flatten().chain([bare]) {
        let Some(bytes) = replayed(&frame) else { continue };
        let [Ok(again)] = &frames([&bytes[..]].into_iter())[..] else { panic!("{frame:?} is replayed as {bytes:?}") };
        assert_eq!((again.kind, replayed(again)), (frame.kind, Some(bytes)));
    }
    drop(discovery::read(stream, Default::default()));
});

/// A manifest, and a command of each type: as a bare message, and as a frame.
fn corpus() -> Vec<Vec<u8>> {
    discovery::read(MANIFEST.as_bytes(), Default::default()).expect("the manifest is valid");
    let mut inputs = vec![[&[0], MANIFEST.as_bytes()].concat()];
    for number in 0..32 {
        let kind = FIRST_COMMAND + u16::from(number);
        let replay = |body: &[u8]| replayed(&Frame { kind, wants_ack: false, body: body.to_vec().into() });
        // The messages' types are private, so this keeps each field that changes the command: a number, or a nested text.
        let mut body = Vec::new();
        for field in 1..16 {
            for value in [&[field << 3, 1][..], &[field << 3 | 2, 3, 1 << 3 | 2, 1, b'a']] {
                let longer = [&body, value].concat();
                if replay(&longer).is_some() && replay(&longer) != replay(&body) {
                    body = longer;
                }
            }
        }
        if let Some(frame) = replay(&body) {
            inputs.extend([[&[number], &body[..]].concat(), [&[number], &frame[..]].concat()]);
        }
    }
    inputs
}
