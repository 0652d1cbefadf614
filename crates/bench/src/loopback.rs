//! Runs the `latency` scenario without a broker, which gives the lowest latency on this machine.
//!
//! An echo process copies one TCP connection to another, as a broker does between a publisher and a
//! consumer. The generator is the same as for a broker, so both results include the same client
//! overhead. The echo inherits its sockets as standard input and output, so it needs no port and
//! ends with the generator.

use crate::BenchError;
use crate::cli;
use crate::connection::Connection;
use crate::consumer::Consumer;
use crate::engine::{AmqpEngine, Engine, StopCondition};
use crate::link::{Link, Role};
use crate::meter::Meter;
use crate::numbers::{ratio, to_f64, to_u64};
use crate::progress::Progress;
use crate::publisher::{Limits, PerMessageFields, Publisher, TIMESTAMP_BYTES};
use crate::report::{Latency, Row, render};
use crate::wire::Publish;
use rustix::buffer::spare_capacity;
use rustix::event::epoll;
use rustix::thread::{CpuSet, sched_setaffinity};
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::ops::{ControlFlow, Range};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, Command};
use std::time::Duration;

/// A routing key with the same length as the queue names of a real run.
const ROUTING_KEY: &str = "bench.0123456789abcdef.0";
const FRAME_BYTES_MAX: usize = 131_072;
const BODY_BYTES_MAX: u64 = 120 * 1024;
/// The body size of the bandwidth test. A message fits into one read of the echo.
const BANDWIDTH_BODY_BYTES: usize = 60 * 1024;
const ECHO_BUFFER_BYTES: usize = 64 * 1024;
const BACKLOG_MAX: u64 = 10_000;
/// The option with which this program starts itself as the echo.
const SERVE: &str = "--serve";

const HELP: &str = "\
Sends the frames of `amqp --scenario latency` through an echo process, which
reads one TCP connection and writes to another. No broker can have a lower
latency on this machine. s/M is the CPU time of the echo.";

/// Measure loopback latency without a broker
#[derive(Debug, clap::Parser)]
#[command(name = "loopback", after_help = HELP)]
pub(crate) struct Options {
    /// Messages per second
    #[arg(long, value_name = "N", default_value = "1000")]
    #[arg(value_parser = cli::count_parser::<u64>(1, 1_000_000))]
    rate: u64,
    /// Body size
    #[arg(long = "size", value_name = "BYTES", default_value = "100")]
    #[arg(value_parser = cli::size_parser(to_u64(TIMESTAMP_BYTES), BODY_BYTES_MAX))]
    body_bytes: usize,
    /// Time to measure, in seconds
    #[arg(long = "seconds", value_name = "S", default_value = "3", value_parser = cli::parse_seconds)]
    measured: Duration,
    /// Time to run before measuring, in seconds
    #[arg(long, value_name = "S", default_value = "0.5", value_parser = cli::parse_seconds)]
    warmup: Duration,
    /// Pin the echo and the generator to these cores
    #[arg(long = "pin", value_name = "ECHO,GENERATOR", value_parser = parse_cores)]
    cores: Option<(usize, usize)>,
    /// Also measure bandwidth, with 60 KiB messages at full speed
    #[arg(long)]
    bandwidth: bool,
    #[arg(long, hide = true)]
    serve: bool,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    /// Do not print progress
    #[arg(long)]
    quiet: bool,
}

fn parse_cores(text: &str) -> Result<(usize, usize), &'static str> {
    let core = |text: &str| text.parse().ok().filter(|core| *core < CpuSet::MAX_CPU);
    if let Some((echo, generator)) = text.split_once(',')
        && let Some(echo) = core(echo)
        && let Some(generator) = core(generator)
    {
        return Ok((echo, generator));
    }
    Err("expected two core numbers, such as --pin 0,1")
}

/// Runs the test and returns the table or the JSON. The echo process returns an empty text.
pub(crate) fn report(args: &[String]) -> Result<String, BenchError> {
    let (options, _) = cli::parse::<Options>(args)?;
    if options.serve {
        serve()?;
        return Ok(String::new());
    }
    if let Some((_, generator)) = options.cores {
        pin(None, generator)?;
    }
    let mut rows = vec![measure(&options, Load::Latency, start_echo_process)?];
    if options.bandwidth {
        rows.push(measure(&options, Load::Bandwidth, start_echo_process)?);
    }
    render(&rows, options.json)
}

/// The kind of test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Load {
    /// Messages with timestamps, at a fixed rate.
    Latency,
    /// Large messages at full speed.
    Bandwidth,
}

impl Load {
    fn body_bytes(self, options: &Options) -> usize {
        match self {
            Self::Latency => options.body_bytes,
            Self::Bandwidth => BANDWIDTH_BODY_BYTES,
        }
    }
}

/// Runs one test. `start` starts the echo with its input and output sockets.
fn measure<E: Echo>(
    options: &Options,
    load: Load,
    start: impl FnOnce(&Options, TcpStream, TcpStream) -> Result<E, BenchError>,
) -> Result<Row, BenchError> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (publishing, echo_input) = connected_pair(&listener)?;
    let (consuming, echo_output) = connected_pair(&listener)?;
    let echo = start(options, echo_input, echo_output)?;

    let mut engine = create_engine(options, load, publishing, consuming)?;
    measure_engine(&mut engine, options, load, echo.pid())
}

/// Creates an engine with one publisher and one consumer, each on its own socket.
fn create_engine(
    options: &Options,
    load: Load,
    publishing: TcpStream,
    consuming: TcpStream,
) -> Result<AmqpEngine, BenchError> {
    let body_bytes = load.body_bytes(options);
    let body_fields = PerMessageFields {
        has_timestamp: load == Load::Latency,
        has_sequence_number: false,
        delay: None,
    };

    let limits = Limits {
        rate: (load == Load::Latency).then_some((options.rate, 1)),
        ..Limits::default()
    };
    let message = Publish {
        channel: 1,
        exchange: "",
        routing_key: ROUTING_KEY,
        headers: &[],
        persistent: false,
        is_realistic: false,
        has_delay: false,
        expiration: "",
        body_bytes,
        frame_bytes_max: FRAME_BYTES_MAX,
    };

    let mut publishing = Connection::from_socket(publishing)?;
    let publisher = Publisher::attach(
        &mut publishing,
        0,
        [message].into_iter(),
        limits,
        body_fields,
    )?;
    let links = vec![
        Link::new(
            Connection::from_socket(consuming)?,
            vec![Role::Consumer(Consumer::without_subscription(
                1,
                body_fields,
            ))],
        )?,
        Link::new(publishing, vec![Role::Publisher(publisher)])?,
    ];

    let deliveries_per_publish = 1;
    Ok(AmqpEngine::new(links, deliveries_per_publish, BACKLOG_MAX))
}

/// Runs the warm-up and then the measurement.
fn measure_engine(
    engine: &mut AmqpEngine,
    options: &Options,
    load: Load,
    echo_pid: Option<u32>,
) -> Result<Row, BenchError> {
    let mut progress = Progress::new("loopback", options.quiet);
    engine.run(StopCondition::Elapsed(options.warmup), &mut progress)?;
    engine.stats.latency.clear();
    let before = engine.stats.counts();

    let meter = Meter::start_for_broker(echo_pid, None)?;
    engine.run(StopCondition::Elapsed(options.measured), &mut progress)?;
    let measurement = meter.stop()?;
    let counts = engine.stats.counts().since(before);
    let row = measurement.row(match load {
        Load::Latency => "loopback echo".to_owned(),
        Load::Bandwidth => "loopback stream".to_owned(),
    });

    let body_bytes = load.body_bytes(options);
    let megabytes = to_f64(counts.delivered * to_u64(body_bytes)) / 1e6;
    let load_description = match load {
        Load::Latency => format!("{body_bytes} B · {}/s", options.rate),
        Load::Bandwidth => format!(
            "{} KiB · {:.0} MB/s",
            body_bytes / 1024,
            ratio(megabytes, row.seconds)
        ),
    };

    Ok(Row {
        load_description,
        unit: "messages",
        counts,
        completed: counts.delivered,
        latency: Latency::from_histogram(&engine.stats.latency),
        ..row
    })
}

/// Opens a connection to `listener`, and returns its connecting and its accepted end.
fn connected_pair(listener: &TcpListener) -> Result<(TcpStream, TcpStream), BenchError> {
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (server, _) = listener.accept()?;
    Ok((client, server))
}

/// A running echo, which ends when its sockets are closed.
trait Echo {
    /// Returns the process to measure, or `None` if the echo is not a separate process.
    fn pid(&self) -> Option<u32>;
}

/// The echo's process, which is killed when this value is dropped.
struct EchoProcess(Child);

impl Echo for EchoProcess {
    fn pid(&self) -> Option<u32> {
        Some(self.0.id())
    }
}

impl Drop for EchoProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts this program again as the echo.
fn start_echo_process(
    options: &Options,
    input: TcpStream,
    output: TcpStream,
) -> Result<EchoProcess, BenchError> {
    // The arguments before the subcommand, such as `bench`, are passed on.
    let leading_args = std::env::args().skip(1).take_while(|w| w != "loopback");
    let echo = Command::new(std::env::current_exe()?)
        .args(leading_args)
        .args(["loopback", SERVE])
        .stdin(OwnedFd::from(input))
        .stdout(OwnedFd::from(output))
        .spawn()?;
    let echo = EchoProcess(echo);
    if let Some((core, _)) = options.cores {
        pin(Some(&echo), core)?;
    }
    Ok(echo)
}

/// Pins the single-threaded echo to a core, or the current thread if `echo` is `None`.
fn pin(echo: Option<&EchoProcess>, core: usize) -> Result<(), BenchError> {
    let pid = echo.map(|echo| rustix::process::Pid::from_child(&echo.0));
    let mut set = CpuSet::new();
    set.set(core);
    sched_setaffinity(pid, &set).map_err(|error| {
        BenchError::Usage(format!(
            "--pin: cannot run on core {core}: {error}; cores are numbered from 0"
        ))
    })
}

/// Runs the echo on standard input and output.
fn serve() -> Result<(), BenchError> {
    let socket = |fd: &dyn AsFd| -> Result<TcpStream, BenchError> {
        let stream = TcpStream::from(fd.as_fd().try_clone_to_owned()?);
        stream
            .peer_addr()
            .map_err(|_| BenchError::Usage(format!("{SERVE} is for internal use; leave it out")))?;
        Ok(stream)
    };
    echo(&socket(&std::io::stdin())?, &socket(&std::io::stdout())?)
}

/// Copies `input` to `output` until either is closed. It uses edge-triggered `epoll`, so that a
/// single message costs one read and one write.
fn echo(input: &TcpStream, output: &TcpStream) -> Result<(), BenchError> {
    const INPUT: u64 = 0;
    const OUTPUT: u64 = 1;
    for socket in [input, output] {
        socket.set_nonblocking(true)?;
        socket.set_nodelay(true)?;
    }

    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let edges = epoll::EventFlags::ET;
    let reads = epoll::EventFlags::IN | epoll::EventFlags::RDHUP | edges;
    epoll::add(&poll, input, epoll::EventData::new_u64(INPUT), reads)?;
    let writes = epoll::EventFlags::OUT | edges;
    epoll::add(&poll, output, epoll::EventData::new_u64(OUTPUT), writes)?;

    let mut state = EchoState {
        buffer: vec![0; ECHO_BUFFER_BYTES],
        unwritten: 0..0,
        is_readable: false,
        is_writable: false,
        is_input_closed: false,
    };
    let close_flags = epoll::EventFlags::RDHUP | epoll::EventFlags::HUP | epoll::EventFlags::ERR;
    let mut events = Vec::with_capacity(2);

    loop {
        events.clear();
        match epoll::wait(&poll, spare_capacity(&mut events), None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for event in &events {
            if event.data.u64() == INPUT {
                state.is_readable = true;
                // An event is a packed struct, so its fields are copied before use.
                let flags = event.flags;
                state.is_input_closed |= flags.intersects(close_flags);
            } else {
                state.is_writable = true;
            }
        }
        if state.copy_until_blocked(input, output)?.is_break() {
            return Ok(());
        }
    }
}

/// The echo's buffer, and the readiness of its sockets. Edge-triggered events are
/// reported only once, so readiness is remembered until an operation would block.
struct EchoState {
    buffer: Vec<u8>,
    unwritten: Range<usize>,
    is_readable: bool,
    is_writable: bool,
    is_input_closed: bool,
}

impl EchoState {
    /// Copies as much as the sockets allow. Returns `Break` if either connection has
    /// ended.
    fn copy_until_blocked(
        &mut self,
        mut input: &TcpStream,
        mut output: &TcpStream,
    ) -> Result<ControlFlow<()>, BenchError> {
        loop {
            if self.unwritten.is_empty() && self.is_readable {
                match classify(input.read(&mut self.buffer))? {
                    Transfer::Bytes(size) => self.unwritten = 0..size,
                    Transfer::WouldBlock => self.is_readable = false,
                    Transfer::Ended => return Ok(ControlFlow::Break(())),
                }
                // After a short read, the socket is empty until its next event. If the peer has
                // closed it, no further event comes, so reading continues to the end.
                let is_short_read = self.unwritten.len() < self.buffer.len();
                if is_short_read && !self.is_input_closed {
                    self.is_readable = false;
                }
            }
            if !self.is_writable || self.unwritten.is_empty() {
                return Ok(ControlFlow::Continue(()));
            }

            let bytes = self.buffer.get(self.unwritten.clone()).unwrap_or_default();
            match classify(output.write(bytes))? {
                Transfer::Bytes(size) => self.unwritten.start += size,
                Transfer::WouldBlock => self.is_writable = false,
                Transfer::Ended => return Ok(ControlFlow::Break(())),
            }
        }
    }
}

/// The result of a non-blocking read or write.
enum Transfer {
    Bytes(usize),
    WouldBlock,
    Ended,
}

fn classify(result: std::io::Result<usize>) -> Result<Transfer, BenchError> {
    match result {
        Ok(0) => Ok(Transfer::Ended),
        Ok(size) => Ok(Transfer::Bytes(size)),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(Transfer::WouldBlock),
        Err(error) if error.kind() == ErrorKind::Interrupted => Ok(Transfer::Bytes(0)),
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
            ) =>
        {
            Ok(Transfer::Ended)
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread::JoinHandle;

    fn parse(line: &str) -> Result<Options, BenchError> {
        Ok(cli::parse(&cli::split_arguments(line))?.0)
    }

    struct Thread;

    impl Echo for Thread {
        fn pid(&self) -> Option<u32> {
            None
        }
    }

    #[test]
    fn what_is_sent_comes_back_on_the_other_connection() {
        let options = parse("--rate 2000 --seconds 1 --warmup 0.02 --size 20 --quiet").unwrap();
        for load in [Load::Latency, Load::Bandwidth] {
            let mut thread: Option<JoinHandle<()>> = None;
            let row = measure(&options, load, |_, input, output| {
                thread = Some(std::thread::spawn(move || echo(&input, &output).unwrap()));
                Ok(Thread)
            })
            .unwrap();
            assert!(row.completed > 0 && row.counts.published > 0);
            assert_eq!(row.latency.is_some(), load == Load::Latency);
            // The echo ends because the generator's sockets are closed.
            thread.unwrap().join().unwrap();
        }
    }

    #[test]
    fn an_echo_gives_back_every_byte_in_order() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (mut client, input) = connected_pair(&listener).unwrap();
        let (output, mut back) = connected_pair(&listener).unwrap();
        let thread = std::thread::spawn(move || echo(&input, &output).unwrap());
        let sent: Vec<u8> = (0..10 << 20)
            .map(|n: u32| n.to_le_bytes()[n as usize % 3])
            .collect();
        let copy = sent.clone();
        let writer = std::thread::spawn(move || client.write_all(&copy).map(|()| client).unwrap());
        let mut got = vec![0; sent.len()];
        back.read_exact(&mut got).unwrap();
        assert!(got == sent);
        drop(writer.join().unwrap());
        thread.join().unwrap();
    }

    #[test]
    fn an_end_that_comes_with_the_last_bytes_is_not_missed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (mut client, input) = connected_pair(&listener).unwrap();
        let (output, mut back) = connected_pair(&listener).unwrap();
        client.write_all(b"last").unwrap();
        drop(client);
        // The data and the close both arrive before the echo's first read.
        std::thread::sleep(Duration::from_millis(50));
        echo(&input, &output).unwrap();
        drop(output);
        let mut got = Vec::new();
        back.read_to_end(&mut got).unwrap();
        assert_eq!(got, b"last");
    }

    #[test]
    fn invalid_options_are_refused_with_a_hint() {
        for (line, hint) in [
            ("--port 7", "--help"),
            ("--rate", "--rate <N>"),
            ("--rate many", "expected an integer"),
            ("--rate 0", "1 to"),
            ("--size 4", "8 to"),
            ("--size 1M", "8 to"),
            ("--seconds soon", "0.5"),
            ("--pin 0", "--pin 0,1"),
            ("--pin 0,9999999", "--pin 0,1"),
        ] {
            let text = parse(line).unwrap_err().to_string();
            assert!(text.contains(hint), "{line}: {text}");
        }
        assert_eq!(parse("--pin=1,0").unwrap().cores, Some((1, 0)));
    }
}
