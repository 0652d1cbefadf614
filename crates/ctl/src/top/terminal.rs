//! The event loop of `menzil top`. Keys, signals and requests each have a thread, so that a request
//! that hangs delays neither of the others. At most one request is in flight.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, KeyCode, KeyEvent, KeyModifiers};
use ratatui::text::Text;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Signals;

use super::fetch::{Snapshot, Source};
use super::screen;
use super::view::{Selection, View};
use crate::error::Error;

const EVENTS_MAX: usize = 64;
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

enum Event {
    Key(KeyEvent),
    Resize,
    Response(Box<Result<Snapshot, Error>>),
    Stop,
}

/// Runs until `q` or a signal, and restores the terminal. Ratatui's hook restores it on a panic.
pub(super) fn run(view: View, mut source: Source, interval: Duration) -> io::Result<()> {
    let (sender, events) = mpsc::sync_channel(EVENTS_MAX);
    let (requests, selections) = mpsc::sync_channel(1);
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGQUIT, SIGTERM])?;
    forward(&sender, move || {
        signals.forever().next().map(|_| Event::Stop)
    });
    forward(&sender, move || {
        let selection = selections.recv().ok()?;
        Some(Event::Response(Box::new(source.fetch(selection))))
    });
    let result = ratatui::try_init().and_then(|mut terminal| {
        forward(&sender, || match event::read().ok()? {
            event::Event::Key(key) => Some(Event::Key(key)),
            event::Event::Resize(..)
            | event::Event::FocusGained
            | event::Event::FocusLost
            | event::Event::Mouse(_)
            | event::Event::Paste(_) => Some(Event::Resize),
        });
        let result = show(&mut terminal, view, &events, &requests, interval);
        if terminal.show_cursor().is_err() {
            // The terminal is gone. Its destructor would try again, and panic on reporting it.
            std::mem::forget(terminal);
        }
        result
    });
    let restored = ratatui::try_restore();
    result.and(restored)
}

/// Sends events from a new thread. The program stops when their source ends.
fn forward(sender: &SyncSender<Event>, mut next: impl FnMut() -> Option<Event> + Send + 'static) {
    let sender = sender.clone();
    thread::spawn(move || while sender.send(next().unwrap_or(Event::Stop)).is_ok() {});
}

fn show(
    terminal: &mut DefaultTerminal,
    mut view: View,
    events: &Receiver<Event>,
    requests: &SyncSender<Selection>,
    interval: Duration,
) -> io::Result<()> {
    let mut requested = view.selection.clone();
    let mut in_flight_since: Option<Instant> = None;
    let mut due = Instant::now() + interval;
    loop {
        let waited = in_flight_since.map_or(Duration::ZERO, |since| since.elapsed());
        terminal.draw(|frame| {
            let area = frame.area();
            view.resize(screen::rows(area.height.into()));
            let lines = screen::screen(&view, area.width.into(), area.height.into(), waited);
            frame.render_widget(Text::from(lines), area);
        })?;
        let is_due = due <= Instant::now() && (!view.is_paused || view.error.is_some());
        if in_flight_since.is_none() && (is_due || view.selection != requested) {
            requested = view.selection.clone();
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
                if !view.press(key.code) {
                    return Ok(());
                }
            }
            Ok(Event::Response(result)) => {
                view.update(&requested, *result);
                in_flight_since = None;
                due = Instant::now() + interval;
            }
            Ok(Event::Resize) | Err(_) => {}
        }
    }
}
