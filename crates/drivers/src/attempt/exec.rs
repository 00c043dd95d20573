//! The socket on which a shim takes commands to run. Each message is a length (4 bytes, big-endian) and an `ExecInput`
//! or `ExecOutput`.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::{ExecInput, ExecOutput};
use cairn_model::wire::Wire;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::read_exit;

const SOCKET: &str = "exec.socket";

/// The path of a socket has at most 107 bytes, which a data directory may exceed.
fn short_path(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()).into()
}

pub(crate) fn listen(dir: &Path) -> io::Result<UnixListener> {
    // It is left over if the program is restarted.
    let _ = std::fs::remove_file(dir.join(SOCKET));
    UnixListener::bind(short_path(&File::open(dir)?))
}

pub(crate) fn frame(message: &impl Wire) -> Vec<u8> {
    [&(message.encoded_len() as u32).to_be_bytes()[..], &message.encode_to_vec()].concat()
}

fn buffer(length: [u8; 4]) -> io::Result<Vec<u8>> {
    let length = u32::from_be_bytes(length) as usize;
    if length <= MESSAGE_BYTES_MAX { Ok(vec![0; length]) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Reads the next message from the node.
pub(crate) fn read_input(socket: &mut impl Read) -> io::Result<ExecInput> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut bytes = buffer(length)?;
    socket.read_exact(&mut bytes)?;
    Ok(ExecInput::decode(&*bytes)?)
}

/// The node's side: relays a call to the shim in `dir`.
pub(crate) fn relay(
    dir: PathBuf,
    mut input: BoxStream<'static, ExecInput>,
) -> BoxStream<'static, io::Result<ExecOutput>> {
    let connected = async move {
        let opened = File::open(&dir)?;
        let socket = UnixStream::connect(short_path(&opened)).await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if read_exit(&dir).is_ok_and(|exit| exit.is_none()) => {
                io::ErrorKind::Unsupported.into()
            }
            io::ErrorKind::ConnectionRefused => io::ErrorKind::NotFound.into(),
            _ => error,
        })?;
        let (reader, mut writer) = socket.into_split();
        let send = async move {
            while let Some(message) = input.next().await
                && writer.write_all(&frame(&message)).await.is_ok()
            {}
            // Closing this direction would tell the shim that the caller has gone.
            std::future::pending::<()>().await;
        };
        let output = stream::try_unfold(Some(reader), |reader| async move {
            let Some(mut reader) = reader else { return Ok(None) };
            let mut bytes = buffer(reader.read_u32().await?.to_be_bytes())?;
            reader.read_exact(&mut bytes).await?;
            let message = ExecOutput::decode(&*bytes)?;
            let reader = message.exit.is_none().then_some(reader);
            Ok::<_, io::Error>(Some((message, reader)))
        });
        // `send` never ends; this only drives it for as long as there is output.
        Ok::<_, io::Error>(output.take_until(send))
    };
    connected.into_stream().try_flatten().boxed()
}
