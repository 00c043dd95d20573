//! Whatever a deployment sends, and however it is cut, there are the same frames or an error; a command is replayed as a
//! command of its type, and stays the same from then on; and a manifest is read or refused.

#![no_main]

use cairn_server::invoker::commands::replayed;
use cairn_server::invoker::discovery;
use cairn_server::invoker::frame::{Decoder, Frame};
use libfuzzer_sys::fuzz_target;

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

fuzz_target!(|input: (u8, &[u8])| {
    let (cut, stream) = input;
    let whole = frames([stream].into_iter());
    assert_eq!(frames(stream.chunks(usize::from(cut) + 1)), whole);
    // The fuzzer need not find a valid header.
    let bare = Frame { kind: 0x0400 + u16::from(cut % 32), wants_ack: false, body: stream.to_vec().into() };
    for frame in whole.into_iter().flatten().chain([bare]) {
        let Some(bytes) = replayed(&frame) else { continue };
        let [Ok(again)] = &frames([&bytes[..]].into_iter())[..] else { panic!("{frame:?} is replayed as {bytes:?}") };
        assert_eq!((again.kind, replayed(again)), (frame.kind, Some(bytes)));
    }
    drop(discovery::read(stream, Default::default()));
});
