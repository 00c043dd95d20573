//! The frames of Restate's service protocol: a type, flags and a length in eight bytes, and then a protobuf message.
//!
//! The WebAssembly runner compiles this file too, so it imports nothing of the crate.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

const HEADER_BYTES: usize = 8;
/// The flag of a frame that wants an acknowledgement.
const WANTS_ACK: u16 = 0x8000;
pub(super) const VALUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The names and headers beside a value.
const OVERHEAD_BYTES_MAX: usize = 256 * 1024;

/// The types of frames.
pub(super) mod kind {
    pub const START: u16 = 0x0000;
    pub const SUSPENSION: u16 = 0x0001;
    pub const ERROR: u16 = 0x0002;
    pub const END: u16 = 0x0003;
    pub const COMMAND_ACK: u16 = 0x0004;
    pub const STEP_RESULT: u16 = 0x0005;
    pub const AWAITING: u16 = 0x0006;
    pub const STEP_ACK: u16 = 0x0007;

    pub const INPUT: u16 = 0x0400;
    pub const OUTPUT: u16 = 0x0401;
    pub const READ_STATE: u16 = 0x0402;
    pub const SET_STATE: u16 = 0x0403;
    pub const CLEAR_STATE: u16 = 0x0404;
    pub const CLEAR_ALL: u16 = 0x0405;
    pub const LIST_STATE: u16 = 0x0406;
    pub const SAW_STATE: u16 = 0x0407;
    pub const SAW_KEYS: u16 = 0x0408;
    pub const AWAIT_PROMISE: u16 = 0x0409;
    pub const PEEK_PROMISE: u16 = 0x040a;
    pub const COMPLETE_PROMISE: u16 = 0x040b;
    pub const SLEEP: u16 = 0x040c;
    pub const CALL: u16 = 0x040d;
    pub const SEND: u16 = 0x040e;
    pub const SEND_SIGNAL: u16 = 0x0410;
    pub const STEP: u16 = 0x0411;
    pub const ATTACH: u16 = 0x0412;
    pub const PEEK_OUTPUT: u16 = 0x0413;
    pub const COMPLETE_AWAKEABLE: u16 = 0x0414;
    /// The first of the commands that only their SDK understands.
    pub const CUSTOM: u16 = 0xfc00;

    pub const SIGNAL: u16 = 0xfbff;

    /// The notification that answers a command. That of [`SEND`] is the invocation id, also for a [`CALL`].
    pub const fn answer_to(command: u16) -> u16 {
        command - INPUT + 0x8000
    }
}

/// One frame from a deployment.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    /// Its type.
    pub kind: u16,
    /// Whether it is to be acknowledged once it is committed.
    pub wants_ack: bool,
    /// Its message.
    pub body: Bytes,
}

/// Appends a frame whose message is encoded already.
pub(super) fn put_raw(out: &mut BytesMut, kind: u16, body: &[u8]) {
    out.put_u64(u64::from(kind) << 48 | body.len() as u64);
    out.put_slice(body);
}

pub(super) fn put(out: &mut BytesMut, kind: u16, message: &impl prost::Message) {
    out.put_u64(u64::from(kind) << 48 | message.encoded_len() as u64);
    message.encode(out).expect("the buffer grows");
}

/// Cuts a stream of bytes into frames.
#[derive(Default)]
pub struct Decoder(BytesMut);

impl Decoder {
    /// Adds bytes of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// The length of the next frame's message, once its header is there.
    pub(super) fn expected(&self) -> Option<usize> {
        Some(self.0.get(4..HEADER_BYTES)?.get_u32() as usize)
    }

    /// The next frame's type, and as much of its message as has arrived.
    pub(super) fn head(&self) -> Option<(u16, &[u8])> {
        self.0.split_at_checked(HEADER_BYTES).map(|(mut header, begun)| (header.get_u16(), begun))
    }

    /// Takes the next frame, if it is whole.
    ///
    /// # Errors
    /// Its header announces more than a frame may have.
    pub fn pop(&mut self) -> Result<Option<Frame>, String> {
        self.pop_within(VALUE_BYTES_MAX)
    }

    /// [`Self::pop`] for values of at most `most` bytes.
    pub(super) fn pop_within(&mut self, most: usize) -> Result<Option<Frame>, String> {
        match self.expected() {
            Some(bytes) if bytes > most + OVERHEAD_BYTES_MAX => {
                let what = match self.head().unwrap_or_default().0 {
                    kind::ERROR => "the handler's error, with its stack trace,".into(),
                    kind::OUTPUT => "the handler's result".into(),
                    kind::SET_STATE => "a value of the state".into(),
                    kind::STEP_RESULT => "the result of a step".into(),
                    kind::CALL | kind::SEND => "the input of a call".into(),
                    other => format!("a frame of type {other:#06x}"),
                };
                Err(format!("{what} has {bytes} bytes; at most {most}"))
            }
            Some(bytes) if self.0.len() >= HEADER_BYTES + bytes => {
                let mut header = self.0.split_to(HEADER_BYTES);
                let (kind, flags) = (header.get_u16(), header.get_u16());
                Ok(Some(Frame { kind, wants_ack: flags & WANTS_ACK != 0, body: self.0.split_to(bytes).freeze() }))
            }
            _ => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_come_whole_however_the_stream_is_cut() {
        let stream =
            b"\x00\x05\x80\x00\x00\x00\x00\x02hi\x00\x03\x00\x00\x00\x00\x00\x00\x04\x03\x00\x00\x00\x80\x00\x00";
        for piece in 1..stream.len() {
            let (mut decoder, mut frames, mut error) = (Decoder::default(), Vec::new(), None);
            for bytes in stream.chunks(piece) {
                decoder.push(bytes);
                frames.extend(std::iter::from_fn(|| decoder.pop().map_err(|why| error = Some(why)).ok()?));
            }
            let frame = |kind, wants_ack, body: &'static str| Frame { kind, wants_ack, body: body.into() };
            assert_eq!(frames, [frame(kind::STEP_RESULT, true, "hi"), frame(kind::END, false, "")]);
            assert!(error.unwrap().contains("a value of the state has 8388608 bytes"));
        }
    }
}
