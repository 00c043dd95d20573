//! `cairn top`: the dashboard's overview in a terminal.

mod frame;
mod layout;
mod scroll;

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::error::Context as _;
use cairn_sdk::client::Client;
use cairn_sys::terminal::console::{self, Keys};
use clap::{Args, ValueEnum};

use self::frame::Frame;
use self::scroll::Scroll;
use crate::{Connection, Failure, Output, output};

const PERIOD: Duration = Duration::from_secs(2);
/// Between the first two readings, which give the first CPU rates.
const FIRST_PERIOD: Duration = Duration::from_millis(500);
/// After this wait for an answer, the screen says that it is out of date.
const PATIENCE: Duration = Duration::from_secs(3);
/// `q`, Ctrl-C, Ctrl-D and Ctrl-Backslash.
const QUIT_KEYS: &[u8] = b"qQ\x03\x04\x1c";
/// Ctrl-Z.
const SUSPEND_KEY: u8 = 0x1a;

/// Options of `cairn top`.
#[derive(Args)]
pub struct TopCommand {
    /// Print the overview once, as happens without a terminal
    #[arg(long)]
    once: bool,
    /// Order of the tasks
    #[arg(long, value_enum, default_value = "cpu")]
    sort: Sort,
}

#[derive(Clone, Copy, ValueEnum)]
enum Sort {
    Cpu,
    Memory,
}

impl TopCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let first = Frame::fetch(&client, None).await?;
        if !self.once && connection.output == Output::Table && console::size().is_some() {
            // A notice on standard error would garble the screen.
            return follow(&client.with_notice(|_| {}), first, self.sort).await;
        }
        client.pause(FIRST_PERIOD).await;
        let frame = Frame::fetch(&client, Some(&first)).await?;
        match connection.output {
            Output::Json => output::json(&frame.view(self.sort)),
            Output::Simple => {
                layout::task_rows(&frame, self.sort, &BTreeMap::new()).iter().for_each(|row| output::simple(row))
            }
            Output::Table => layout::lines(&frame, self.sort, usize::MAX).iter().for_each(|(_, line)| say!("{line}")),
        }
        Ok(())
    }
}

async fn follow(client: &Client, mut frame: Frame, mut sort: Sort) -> Result<(), Failure> {
    let mut keys = Keys::take_all(true).context(|| "read the keyboard".into())?;
    let mut resizes = console::resizes();
    let mut stop = Box::pin(cairn_sys::stop_signal());
    let mut quits = console::quits();
    let mut screen = Screen::enter();
    let mut scroll = Scroll::default();
    let mut period = FIRST_PERIOD;
    let mut error: Option<String> = None;
    loop {
        let mut next = Box::pin(async {
            client.pause(period).await;
            Frame::fetch(client, Some(&frame)).await
        });
        let mut late = Box::pin(client.pause(period + PATIENCE));
        let fetched = loop {
            screen.draw(&frame, sort, &mut scroll, error.as_deref());
            tokio::select! {
                biased;
                _ = &mut stop => return Ok(()),
                Some(()) = async { quits.as_mut()?.recv().await } => return Ok(()),
                typed = keys.next() => match typed.as_deref() {
                    Some([.., b'c']) => sort = Sort::Cpu,
                    Some([.., b'm']) => sort = Sort::Memory,
                    Some([.., SUSPEND_KEY]) => {
                        drop(screen);
                        keys.suspend().context(|| "suspend".into())?;
                        screen = Screen::enter();
                    }
                    Some(typed) if !typed.iter().any(|key| QUIT_KEYS.contains(key)) => scroll.press(typed),
                    _ => return Ok(()),
                },
                Some(()) = async { resizes.as_mut()?.recv().await } => {}
                fetched = &mut next => break fetched,
                () = &mut late, if error.is_none() => error = Some("the member has not answered yet".to_owned()),
            }
        };
        drop(next);
        period = PERIOD;
        error = fetched.map(|fetched| frame = fetched).err().map(|error| error.to_string());
    }
}

/// The terminal's alternate screen, without a cursor and without wrapping, until this is dropped.
struct Screen;

impl Screen {
    fn enter() -> Self {
        output::print(b"\x1b[?1049h\x1b[?25l\x1b[?7l");
        Self
    }

    fn draw(&self, frame: &Frame, sort: Sort, scroll: &mut Scroll, error: Option<&str>) {
        let size = console::size().filter(|size| size.rows > 0 && size.columns > 0);
        let (rows, columns) = size.map_or((24, 80), |size| (size.rows as usize, size.columns as usize));
        let mut lines = layout::lines(frame, sort, columns);
        if let Some(error) = error {
            lines[1] = (layout::RED, layout::plain(&format!("Out of date: {error}")));
        }
        // The last row names the keys.
        let body = lines.split_off(layout::FIXED_LINES);
        let shown = scroll.window(body.len(), rows.saturating_sub(layout::FIXED_LINES + 1));
        let place = format!("lines {} to {} of {}", shown.start + 1, shown.end, body.len());
        lines.extend_from_slice(&body[shown]);
        lines.push((layout::REVERSED, format!("{place}  arrows, space, b: scroll  c, m: sort  q: quit")));
        let styled = lines.iter().take(rows).map(|(style, line)| {
            format!("\x1b[K\x1b[{style}m{}\x1b[m", output::one_line(line).chars().take(columns).collect::<String>())
        });
        let below = if lines.len() < rows { "\r\n\x1b[J" } else { "" };
        output::print(format!("\x1b[H{}{below}", styled.collect::<Vec<_>>().join("\r\n")).as_bytes());
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        output::print(b"\x1b[?7h\x1b[?25h\x1b[?1049l");
    }
}
