//! Builds a `tracing` event from a message and its fields.
//!
//! `tracing` requires static field names, so each set of names is leaked when it is first seen.
//! Invariant: field names are string literals, so at most one set is leaked for each logging call
//! in the source code.

use std::sync::OnceLock;

use parking_lot::Mutex;
use tracing::callsite::{Callsite, Identifier};
use tracing::field::{FieldSet, Value};
use tracing::level_filters::LevelFilter;
use tracing::metadata::Kind;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata};

use super::{Field, Loggable};

pub(super) const TARGET: &str = "menzil";

pub(super) fn emit(level: Level, message: &str, fields: &[Field<'_>]) {
    if level > LevelFilter::current() {
        return;
    }
    let message_field: Field<'_> = ("message", &message);
    let (names, values): (Vec<_>, Vec<_>) = std::iter::once(&message_field)
        .chain(fields)
        .map(|(name, value)| (*name, tracing_value(*value)))
        .unzip();
    let values: Vec<_> = values.iter().map(|value| Some(&**value)).collect();
    let metadata = Site::find_or_register(level, &names).init_metadata();
    if tracing::dispatcher::get_default(|subscriber| subscriber.enabled(metadata)) {
        Event::dispatch(metadata, &metadata.fields().value_set_all(&values));
    }
}

/// Converts a field's value. Numbers and booleans keep their types.
fn tracing_value(value: &dyn Loggable) -> Box<dyn Value> {
    let json = value.json();
    match (json.as_u64(), json.as_bool()) {
        (Some(number), _) => Box::new(number),
        (_, Some(flag)) => Box::new(flag),
        _ => Box::new(value.text()),
    }
}

/// A `tracing` call site for one level and one set of field names.
struct Site {
    level: Level,
    names: Vec<&'static str>,
    metadata: OnceLock<Metadata<'static>>,
}

impl Site {
    /// Returns the site for this level and these names, and registers it on first use.
    fn find_or_register(level: Level, names: &[&str]) -> &'static Self {
        static SITES: Mutex<Vec<&Site>> = Mutex::new(Vec::new());
        let mut sites = SITES.lock();
        if let Some(site) = sites
            .iter()
            .find(|site| site.level == level && site.names == names)
        {
            return site;
        }

        let site: &Self = Box::leak(Box::new(Self {
            level,
            names: names
                .iter()
                .map(|name| &*String::from(*name).leak())
                .collect(),
            metadata: OnceLock::new(),
        }));
        site.init_metadata();
        tracing::callsite::register(site);
        sites.push(site);
        site
    }

    fn init_metadata(&'static self) -> &'static Metadata<'static> {
        self.metadata.get_or_init(|| {
            let fields = FieldSet::new(&self.names, Identifier(self));
            // The three `None`s are the source file, line and module, which are unknown here.
            Metadata::new(
                "line",
                TARGET,
                self.level,
                None,
                None,
                None,
                fields,
                Kind::EVENT,
            )
        })
    }
}

impl Callsite for Site {
    fn set_interest(&self, _: Interest) {}

    fn metadata(&self) -> &Metadata<'_> {
        // This never blocks, because the metadata is initialised before the site is registered.
        self.metadata.wait()
    }
}
