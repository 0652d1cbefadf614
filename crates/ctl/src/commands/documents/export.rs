//! `menzil documents export`: streams a collection to NDJSON or CSV, one document at a time. A
//! *collection* is a database table in which the broker stores messages as JSON documents.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, IsTerminal as _, Seek as _, Write};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use csv::QuoteStyle;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::value::RawValue;

use super::cells::{self, Cells, Columns};
use super::request::{CollectionClient, Selection, failure_reason};
use super::show::terminal_safe_json;
use crate::error::{Error, Exit};
use crate::output::escape_for_terminal;
use crate::output_file::{DEFAULT_MODE, write_file};
use crate::spreadsheet::{Cell, CsvWriter};

const BUFFER_BYTES: usize = 64 << 10;

/// File name extensions of formats that the export cannot write. Such a file name is refused unless
/// `--format` is given.
const UNSUPPORTED_EXTENSIONS: [&str; 24] = [
    "arrow", "avro", "bson", "bz2", "db", "duckdb", "feather", "gz", "h5", "ods", "orc", "parquet",
    "pq", "sql", "sqlite", "tsv", "xls", "xlsx", "xml", "xz", "yaml", "yml", "zip", "zst",
];

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// ndjson (default) or csv (default for FILE.csv)
    #[arg(long, hide_possible_values = true)]
    format: Option<Format>,
    /// CSV columns, such as _topic,gps.lat [default: all]
    #[arg(long, value_name = "PATHS", value_delimiter = ',')]
    fields: Vec<String>,
    /// Start the CSV with a byte order mark, for Excel
    #[arg(long)]
    bom: bool,
    /// File to write [default: standard output]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Ndjson,
    Csv,
}

/// Why an export ended early.
enum Failure {
    Input(Error),
    Output(io::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Input(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

impl From<csv::Error> for Failure {
    fn from(error: csv::Error) -> Self {
        let text = error.to_string();
        if let csv::ErrorKind::Io(error) = error.into_kind() {
            return Self::Output(error);
        }
        Self::Output(io::Error::other(text))
    }
}

impl Arguments {
    pub(super) fn run(self, server: &CollectionClient) -> Result<(), Error> {
        self.check_extension()?;
        self.check_csv_flags()?;

        let progress = self.create_progress_bar(server);
        let response = server.stream_query(
            &self.selection.collection,
            "export",
            &self.selection.request_body(),
        )?;
        let documents = Documents {
            lines: BufReader::with_capacity(BUFFER_BYTES, response),
            progress: &progress,
        };
        let written = match &self.output {
            Some(name) => {
                // The closure runs only once the file is open. The flag distinguishes a failure to
                // create the file from a failure to write it.
                let mut is_created = false;
                let written = write_file(name, DEFAULT_MODE, |file| {
                    is_created = true;
                    self.write(documents, file)
                });
                if !is_created && let Err(Failure::Output(error)) = &written {
                    return Err(Exit::Data
                        .with_message(format!("cannot create {}: {error}", name.display())));
                }
                written
            }
            None => self.write(documents, io::stdout().lock()),
        };

        let reason = match written {
            Ok(()) => {
                progress.set_length(progress.position());
                progress.finish();
                return Ok(());
            }
            // The reader closed the pipe early, as in `export | head`, which is not an error.
            Err(Failure::Output(error))
                if error.kind() == io::ErrorKind::BrokenPipe && self.output.is_none() =>
            {
                return Ok(());
            }
            Err(Failure::Output(error)) => format!("cannot write: {error}"),
            Err(Failure::Input(error)) => error.to_string(),
        };
        Err(Exit::Unavailable.with_message(format!("the export is incomplete: {reason}")))
    }

    fn check_csv_flags(&self) -> Result<(), Error> {
        if self.format() == Format::Ndjson && !self.fields.is_empty() {
            return Err(Exit::Usage
                .with_message("--fields needs --format csv; for NDJSON use --projection"));
        }
        if self.format() == Format::Ndjson && self.bom {
            return Err(Exit::Usage.with_message("--bom needs --format csv"));
        }

        Ok(())
    }

    fn check_extension(&self) -> Result<(), Error> {
        let extension = self.output.as_deref().and_then(Path::extension);
        let is_named =
            |name: &&str| extension.is_some_and(|extension| extension.eq_ignore_ascii_case(name));
        match UNSUPPORTED_EXTENSIONS.into_iter().find(is_named) {
            Some(name) if self.format.is_none() => Err(Exit::Usage.with_message(format!(
                "cannot export to a .{name} file: the formats are ndjson and csv; name the file \
                 FILE.ndjson or FILE.csv, or use --format"
            ))),
            _ => Ok(()),
        }
    }

    fn format(&self) -> Format {
        let extension = self.output.as_deref().and_then(Path::extension);
        let is_csv = extension.is_some_and(|extension| extension.eq_ignore_ascii_case("csv"));
        self.format
            .unwrap_or(if is_csv { Format::Csv } else { Format::Ndjson })
    }

    fn writes_to_terminal(&self) -> bool {
        self.output.is_none() && io::stdout().is_terminal()
    }

    /// Creates the progress bar. It is shown only on a terminal that does not get the documents.
    fn create_progress_bar(&self, server: &CollectionClient) -> ProgressBar {
        if !io::stderr().is_terminal() || self.writes_to_terminal() {
            return ProgressBar::hidden();
        }
        // Counting can time out even though the export succeeds. A spinner then replaces the bar.
        let (bar, template) = match self.selection.count(server) {
            Ok(total) => (
                ProgressBar::new(total),
                "{wide_bar} {human_pos}/{human_len} documents, {eta} left",
            ),
            Err(_) => (
                ProgressBar::new_spinner(),
                "{spinner} {human_pos} documents",
            ),
        };
        let style =
            ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        bar.with_style(style).with_finish(ProgressFinish::AndClear)
    }

    fn write(
        &self,
        documents: Documents<'_, impl BufRead>,
        output: impl Write,
    ) -> Result<(), Failure> {
        let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
        let is_terminal = self.writes_to_terminal();
        match self.format() {
            Format::Ndjson if is_terminal => {
                documents.try_for_each(|document| {
                    Ok(writeln!(output, "{}", terminal_safe_json(document))?)
                })?;
            }
            Format::Ndjson => {
                documents.try_for_each(|document| Ok(writeln!(output, "{document}")?))?;
            }
            Format::Csv if self.fields.is_empty() => {
                let progress = documents.progress;
                let (paths, lines) = self.save_to_temporary_file(documents)?;
                progress.reset();
                self.write_csv(Documents { lines, progress }, &paths, &mut output)?;
            }
            Format::Csv => self.write_csv(documents, &self.fields, &mut output)?,
        }
        Ok(output.flush()?)
    }

    /// Saves the documents in a temporary file. Returns the dotted paths of all their fields, and a
    /// reader of that file.
    ///
    /// The CSV header must name all fields, so the documents are read twice. They are not requested
    /// twice, because the second response could have other fields.
    fn save_to_temporary_file(
        &self,
        documents: Documents<'_, impl BufRead>,
    ) -> Result<(Vec<String>, BufReader<File>), Failure> {
        // Prefer the output's directory, because the temporary directory may be in memory.
        let beside_output = self
            .output
            .as_deref()
            .filter(|file| file.is_file())
            .and_then(|file| tempfile::tempfile_in(file.canonicalize().ok()?.parent()?).ok());
        let file = beside_output.map_or_else(tempfile::tempfile, Ok)?;
        let mut saved = BufWriter::with_capacity(BUFFER_BYTES, file);
        let mut columns = Columns::default();
        documents.try_for_each(|document| {
            columns.add(&Cells::from_document(document, &[])?)?;
            Ok(writeln!(saved, "{document}")?)
        })?;
        let mut file = saved.into_inner().map_err(io::Error::from)?;
        file.rewind()?;
        Ok((
            columns.into_paths(),
            BufReader::with_capacity(BUFFER_BYTES, file),
        ))
    }

    /// Writes a header and one CSV row for each document, with a column for each of `paths`.
    fn write_csv(
        &self,
        documents: Documents<'_, impl BufRead>,
        paths: &[String],
        mut output: impl Write,
    ) -> Result<(), Failure> {
        if paths.is_empty() {
            return Ok(());
        }
        let is_terminal = self.writes_to_terminal();
        let text_cell = |text: &str| {
            if is_terminal {
                Cell::text(&escape_for_terminal(text))
            } else {
                Cell::text(text)
            }
        };
        let cell = |value: Option<&RawValue>| match value.filter(|value| value.get() != "null") {
            None => text_cell(""),
            Some(value) if value.get().starts_with(['"', '[', '{']) => {
                text_cell(&cells::cell_text(value))
            }
            // Numbers and booleans need no escaping.
            Some(value) => Cell::number(value.get()),
        };

        if self.bom {
            output.write_all("\u{feff}".as_bytes())?;
        }
        let mut writer = CsvWriter::new(output, QuoteStyle::Necessary);
        writer.write_row(paths.iter().map(|path| text_cell(path)))?;
        documents.try_for_each(|document| {
            let cells = Cells::from_document(document, &self.fields)?;
            Ok(writer.write_row(paths.iter().map(|path| cell(cells.get(path))))?)
        })?;
        Ok(writer.flush()?)
    }
}

/// NDJSON that is being read.
struct Documents<'a, R> {
    lines: R,
    progress: &'a ProgressBar,
}

impl<R: BufRead> Documents<'_, R> {
    /// Calls `visit` for each document. It fails if the server ends the stream with an error line,
    /// or if the last line is incomplete.
    fn try_for_each(
        mut self,
        mut visit: impl FnMut(&str) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let input_failure = |reason: String| Failure::Input(Exit::Unavailable.with_message(reason));
        let mut line = String::new();
        loop {
            line.clear();
            match self.lines.read_line(&mut line) {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) => {
                    return Err(input_failure(format!(
                        "the transfer was interrupted: {error}"
                    )));
                }
            }
            if let Some(reason) = failure_reason(&line) {
                return Err(input_failure(reason));
            }
            match line.strip_suffix('\n') {
                None => return Err(input_failure("the transfer was interrupted".to_owned())),
                Some("") => {}
                Some(document) => {
                    visit(document)?;
                    self.progress.inc(1);
                }
            }
        }
    }
}
