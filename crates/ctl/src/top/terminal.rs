//! The event loop of `menzil top`. Keys, signals and requests each have a thread, so that a request
//! that hangs delays neither keys nor signals. At most one request is in flight.

use std::io::{self, Write as _};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use crossterm::event::{self, KeyCode, KeyEvent, KeyModifiers};
use crossterm::terminal::{self, Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen};
use crossterm::{cursor, execute, queue};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Signals;

use super::fetch::{Snapshot, SnapshotFetcher};
use super::line::Line;
use super::screen;
use super::view::{PageQuery, View};
use crate::error::Error;

const EVENTS_MAX: usize = 64;
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

enum Event {
    Key(KeyEvent),
    Resize,
    Response(Box<Result<Snapshot, Error>>),
    Stop,
}

/// Runs until `q` or a signal, and restores the terminal.
pub(super) fn run(view: View, mut fetcher: SnapshotFetcher, interval: Duration) -> io::Result<()> {
    let (sender, events) = mpsc::sync_channel(EVENTS_MAX);
    let (requests, queries) = mpsc::sync_channel(1);
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGQUIT, SIGTERM])?;
    spawn_event_source(&sender, move || {
        signals.forever().next().map(|_| Event::Stop)
    });
    spawn_event_source(&sender, move || {
        let query = queries.recv().ok()?;
        Some(Event::Response(Box::new(fetcher.fetch(query))))
    });
    let mut terminal = Terminal::open()?;
    spawn_event_source(&sender, || {
        // Any event other than a key is treated as a resize, which only causes a redraw.
        let key = event::read().ok()?.as_key_event();
        Some(key.map_or(Event::Resize, Event::Key))
    });
    event_loop(&mut terminal, view, &events, &requests, interval)
}

/// The alternate screen in raw mode, until it is dropped.
#[derive(Default)]
struct Terminal {
    size: (u16, u16),
    lines_on_screen: Vec<Line>,
}

impl Terminal {
    fn open() -> io::Result<Self> {
        terminal::enable_raw_mode()?;
        // Create the value first, so that its `Drop` leaves raw mode if the next step fails.
        let opened = Self::default();
        execute!(io::stdout(), EnterAlternateScreen, cursor::Hide)?;
        Ok(opened)
    }

    /// Writes the lines that have changed. `render` receives the terminal's width and height.
    fn draw(&mut self, render: impl FnOnce(usize, usize) -> Vec<Line>) -> io::Result<()> {
        let mut out = Vec::new();
        let (width, height) = terminal::size()?;
        if self.size != (width, height) {
            self.size = (width, height);
            self.lines_on_screen = Vec::new();
            queue!(out, Clear(ClearType::All))?;
        }
        let lines = render(width.into(), height.into());
        for (row, line) in (0..height).zip(&lines) {
            if self.lines_on_screen.get(usize::from(row)) != Some(line) {
                queue!(out, cursor::MoveTo(0, row))?;
                out.extend(line.render(width.into()).bytes());
            }
        }
        self.lines_on_screen = lines;
        io::stdout().write_all(&out)?;
        io::stdout().flush()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Both fail only if the terminal is gone.
        let _ = terminal::disable_raw_mode();
        let _ = execute!(io::stdout(), cursor::Show, LeaveAlternateScreen);
    }
}

/// Starts a thread that sends each result of `next` to the event loop. `None` stops the program.
fn spawn_event_source(
    sender: &SyncSender<Event>,
    mut next: impl FnMut() -> Option<Event> + Send + 'static,
) {
    let sender = sender.clone();
    thread::spawn(move || while sender.send(next().unwrap_or(Event::Stop)).is_ok() {});
}

fn event_loop(
    terminal: &mut Terminal,
    mut view: View,
    events: &Receiver<Event>,
    requests: &SyncSender<PageQuery>,
    interval: Duration,
) -> io::Result<()> {
    let mut requested = view.query.clone();
    let mut in_flight_since: Option<Instant> = None;
    let mut next_update_at = Instant::now() + interval;
    loop {
        let waited = in_flight_since.map_or(Duration::ZERO, |since| since.elapsed());
        terminal.draw(|width, height| {
            view.resize(screen::visible_row_count(height));
            screen::render_screen(&view, width, height, waited)
        })?;
        // A failed update is retried even while the view is paused.
        let is_updating = !view.is_paused || view.error.is_some();
        let is_due = next_update_at <= Instant::now() && is_updating;
        let needs_request = is_due || view.query != requested;
        if needs_request && in_flight_since.is_none() {
            requested = view.query.clone();
            requests.send(requested.clone()).map_err(io::Error::other)?;
            in_flight_since = Some(Instant::now());
        }
        match events.recv_timeout(REDRAW_INTERVAL) {
            Ok(Event::Stop) => return Ok(()),
            Ok(Event::Key(key)) if key.modifiers.contains(KeyModifiers::CONTROL) => {
                if key.code == KeyCode::Char('c') {
                    return Ok(());
                }
            }
            Ok(Event::Key(key)) => {
                if view.handle_key(key.code).is_break() {
                    return Ok(());
                }
            }
            Ok(Event::Response(result)) => {
                view.update(&requested, *result);
                in_flight_since = None;
                next_update_at = Instant::now() + interval;
            }
            Ok(Event::Resize) | Err(_) => {}
        }
    }
}
