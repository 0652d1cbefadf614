//! Writes one scrape response in version 0.0.4 of the Prometheus text format, escaping label
//! values.
//!
//! A *family* is a metric name with all of its series. A *group* is a named set of families that a
//! detailed scrape can request, as in RabbitMQ.

use std::fmt::{Display, Write as _};

use menzil_model::{Name, text_of};
use menzil_node::monitoring::meters::histogram::Scale;

/// The metrics that a scrape requests.
pub(crate) enum Scope {
    /// Totals only, so the number of series does not depend on the number of objects.
    Aggregated,
    /// A series for each object.
    PerObject,
    /// A series for each of the selected objects, in the selected groups.
    Detailed(DetailFilter),
}

/// The selection of a detailed scrape.
pub(crate) struct DetailFilter {
    /// Groups of families, such as `queue_coarse_metrics`.
    pub(crate) groups: Vec<String>,
    /// The selected virtual hosts; empty for all.
    pub(crate) virtual_hosts: Vec<String>,
    /// The selected queues; empty for all.
    pub(crate) queues: Vec<String>,
}

impl Scope {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Aggregated => "aggregated",
            Self::PerObject => "per-object",
            Self::Detailed(_) => "detailed",
        }
    }

    pub(super) fn includes_vhost(&self, name: &Name) -> bool {
        self.detail()
            .is_none_or(|detail| is_selected(name, &detail.virtual_hosts))
    }

    pub(super) fn includes_queue(&self, name: &Name) -> bool {
        self.detail()
            .is_none_or(|detail| is_selected(name, &detail.queues))
    }

    /// Returns whether the scrape has a series for each object, instead of totals.
    pub(super) fn is_per_object(&self) -> bool {
        !matches!(self, Self::Aggregated)
    }

    pub(super) fn detail(&self) -> Option<&DetailFilter> {
        match self {
            Self::Detailed(detail) => Some(detail),
            Self::Aggregated | Self::PerObject => None,
        }
    }

    /// Returns whether the scrape includes one of these groups. Only a detailed scrape excludes
    /// any.
    pub(super) fn includes_any_group(&self, groups: &[&str]) -> bool {
        self.detail().is_none_or(|detail| {
            detail
                .groups
                .iter()
                .any(|requested| groups.contains(&requested.as_str()))
        })
    }
}

fn is_selected(name: &Name, names: &[String]) -> bool {
    names.is_empty()
        || names
            .iter()
            .any(|selected| selected.as_bytes() == name.as_bytes())
}

/// A family's name, the function that reads its value, and its help text. It is a counter if the
/// name ends with `_total`, and otherwise a gauge.
pub(super) type Family<T> = (&'static str, fn(&T) -> u64, &'static str);

/// The labels of a series, formatted as `name="value",…`.
#[derive(Clone, Default)]
pub(crate) struct Labels(String);

pub(super) const UNLABELLED: &Labels = &Labels(String::new());

impl Labels {
    pub(crate) fn new(name: &str, value: impl AsRef<[u8]>) -> Self {
        Self::default().with(name, value)
    }

    pub(crate) fn with(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        let comma = if self.0.is_empty() { "" } else { "," };
        self.0.extend([comma, name, "=\""]);
        for character in text_of(value.as_ref()).chars() {
            match character {
                '\\' | '"' => self.0.extend(['\\', character]),
                '\n' => self.0.push_str("\\n"),
                // The format has no escape for NUL, which Prometheus reads as the end of the input.
                '\0' => self.0.push_str("\\\\0"),
                _ => self.0.push(character),
            }
        }
        self.0.push('"');
        self
    }
}

impl Display for Labels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// The text of one scrape.
pub(super) struct MetricsWriter<'a> {
    pub(super) scope: &'a Scope,
    text: String,
    /// The name of the family that is being written.
    name: String,
    /// The replacement for the prefix `rabbitmq_` in names.
    prefix: &'static str,
    /// Whether the scrape requests the current group.
    is_requested: bool,
}

impl<'a> MetricsWriter<'a> {
    pub(super) fn new(scope: &'a Scope) -> Self {
        Self {
            scope,
            text: String::new(),
            name: String::new(),
            prefix: "rabbitmq_",
            is_requested: true,
        }
    }

    pub(super) fn finish(self) -> String {
        self.text
    }

    /// Starts a section that is written only if the scrape requests one of `groups`. With an empty
    /// list, the section appears in all scrapes except detailed ones.
    pub(super) fn begin_group(&mut self, groups: &[&str]) -> &mut Self {
        self.is_requested = self.scope.includes_any_group(groups);
        if self.scope.detail().is_some() {
            self.prefix = "rabbitmq_detailed_";
        }
        self
    }

    /// Begins a family of counters or gauges; see [`Family`].
    pub(super) fn begin_family(&mut self, name: &str, help: &str) -> &mut Self {
        let is_counter = name.ends_with("_total");
        self.write_family_header(name, if is_counter { "counter" } else { "gauge" }, help)
    }

    /// Begins a family whose name in RabbitMQ has a suffix that is reserved for another type.
    pub(super) fn begin_untyped_family(&mut self, name: &str, help: &str) -> &mut Self {
        self.write_family_header(name, "untyped", help)
    }

    pub(super) fn begin_histogram_family(&mut self, name: &str, help: &str) -> &mut Self {
        self.write_family_header(name, "histogram", help)
    }

    fn write_family_header(&mut self, name: &str, kind: &str, help: &str) -> &mut Self {
        // As in RabbitMQ, names that begin with `rabbitmq_cluster_` are the same in every scrape.
        self.name = match name.strip_prefix("rabbitmq_") {
            Some(rest) if !rest.starts_with("cluster_") => format!("{}{rest}", self.prefix),
            _ => name.to_owned(),
        };
        if self.is_requested {
            let _ = writeln!(self.text, "# HELP {0} {help}\n# TYPE {0} {kind}", self.name);
        }
        self
    }

    pub(super) fn write_sample(&mut self, labels: &Labels, value: impl Display) -> &mut Self {
        self.write_line("", labels, value);
        self
    }

    /// Writes a family with one unlabelled series.
    pub(super) fn write_scalar(&mut self, name: &str, value: impl Display, help: &str) {
        self.begin_family(name, help)
            .write_sample(UNLABELLED, value);
    }

    /// Writes families with one unlabelled series each, whose values come from `source`.
    pub(super) fn write_scalars<T>(&mut self, families: &[Family<T>], source: &T) {
        for (name, value, help) in families {
            self.write_scalar(name, value(source), help);
        }
    }

    /// Writes families with a series for each object, or with their sum in an aggregated scrape. A
    /// sum falls when an object is deleted, so aggregated counters need
    /// [`MetricsWriter::write_counters`].
    pub(super) fn write_per_object<T>(&mut self, families: &[Family<T>], objects: &[(Labels, T)]) {
        if !self.is_requested {
            return;
        }
        for (name, value, help) in families {
            self.begin_family(name, help);
            if self.scope.is_per_object() {
                for (labels, object) in objects {
                    self.write_sample(labels, value(object));
                }
            } else {
                let sum: u64 = objects.iter().map(|(_, object)| value(object)).sum();
                self.write_sample(UNLABELLED, sum);
            }
        }
    }

    /// Writes counter families with a series for each object, or with `total`, which includes
    /// deleted objects. Each name is `prefix` followed by the name in `families`.
    pub(super) fn write_counters<T, C>(
        &mut self,
        prefix: &str,
        families: &[Family<C>],
        objects: &[(Labels, T)],
        counters_of: fn(&T) -> C,
        total: &C,
    ) {
        for (name, value, help) in families {
            self.begin_family(&format!("{prefix}{name}"), help);
            if !self.scope.is_per_object() {
                self.write_sample(UNLABELLED, value(total));
            } else if self.is_requested {
                for (labels, object) in objects {
                    self.write_sample(labels, value(&counters_of(object)));
                }
            }
        }
    }

    /// Writes one histogram of the current family. `counts` are not cumulative.
    pub(super) fn write_histogram(
        &mut self,
        labels: &Labels,
        scale: &Scale,
        counts: &[u64],
        sum: u64,
    ) {
        let bounds = scale
            .bounds
            .iter()
            .map(|bound| bound_text(ratio(*bound, scale.unit_divisor)));
        let mut cumulative = 0;
        for (bound, count) in bounds.chain(["+Inf".to_owned()]).zip(counts) {
            cumulative += count;
            self.write_line("_bucket", &labels.clone().with("le", bound), cumulative);
        }
        self.write_line("_sum", labels, ratio(sum, scale.unit_divisor));
        self.write_line("_count", labels, cumulative);
    }

    fn write_line(&mut self, suffix: &str, labels: &Labels, value: impl Display) {
        if !self.is_requested {
            return;
        }
        self.text.push_str(&self.name);
        self.text.push_str(suffix);
        if !labels.0.is_empty() {
            self.text.push('{');
            self.text.push_str(&labels.0);
            self.text.push('}');
        }
        let _ = writeln!(self.text, " {value}");
    }
}

#[expect(clippy::cast_precision_loss, reason = "Prometheus keeps no more")]
pub(super) fn ratio(count: u64, divisor: u64) -> f64 {
    count as f64 / divisor as f64
}

/// Formats a bucket's bound as Prometheus 3 normalizes it, so that dashboards also work with
/// version 2.
fn bound_text(bound: f64) -> String {
    if bound < 1e6 {
        format!("{bound:?}")
    } else {
        // Prometheus writes `1e+06` where Rust writes `1e6`.
        format!("{bound:e}").replace('e', "e+0")
    }
}
