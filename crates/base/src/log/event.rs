//! Builds a `tracing` event from a message and its fields.
//!
//! `tracing` requires static field names, so each set of names is leaked when it is first seen.
//! Invariant: names are literals, so there are no more sets than call sites.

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
    let first: Field<'_> = ("message", &message);
    let (names, values): (Vec<_>, Vec<_>) = std::iter::once(&first)
        .chain(fields)
        .map(|(name, value)| (*name, typed(*value)))
        .unzip();
    let values: Vec<_> = values.iter().map(|value| Some(&**value)).collect();
    let metadata = Site::of(level, &names).described();
    if tracing::dispatcher::get_default(|subscriber| subscriber.enabled(metadata)) {
        Event::dispatch(metadata, &metadata.fields().value_set_all(&values));
    }
}

fn typed(value: &dyn Loggable) -> Box<dyn Value> {
    let json = value.json();
    match (json.as_u64(), json.as_bool()) {
        (Some(number), _) => Box::new(number),
        (_, Some(truth)) => Box::new(truth),
        _ => Box::new(value.text()),
    }
}

struct Site {
    level: Level,
    names: Vec<&'static str>,
    metadata: OnceLock<Metadata<'static>>,
}

impl Site {
    fn of(level: Level, names: &[&str]) -> &'static Self {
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
        site.described();
        tracing::callsite::register(site);
        sites.push(site);
        site
    }

    fn described(&'static self) -> &'static Metadata<'static> {
        self.metadata.get_or_init(|| {
            let fields = FieldSet::new(&self.names, Identifier(self));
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
        // It is described before anybody knows of it.
        self.metadata.wait()
    }
}
