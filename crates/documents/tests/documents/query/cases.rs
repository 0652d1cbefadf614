//! Seeded documents and queries. Few names and values are used, so that they often meet.

use fastrand::Rng;
use serde_json::{Map, Value, json};

/// Paths with and without an index in the tests that create indexes.
pub(super) const INDEXED: [&str; 6] = ["a", "b", "a.b", "a.0", "lat", "t"];
const PATHS: [&str; 14] = [
    "a", "a", "a", "b", "b", "c", "a.a", "a.b", "a.b", "b.c", "a.b.c", "a.0", "a.1.b", "b.a.0",
];
const NAMES: [&str; 3] = ["a", "b", "c"];
const UNITS: [&str; 9] = [
    "millisecond",
    "second",
    "minute",
    "hour",
    "day",
    "week",
    "month",
    "quarter",
    "year",
];

/// A query as stages. The keys of a `$sort` are an array of pairs, which keeps their order.
pub(super) struct Case {
    pub(super) kind: &'static str,
    pub(super) stages: Vec<(&'static str, Value)>,
}

pub(super) struct Generator {
    rng: Rng,
    /// Avoids what MongoDB leaves undefined, and the differences in docs/reference/queries.md.
    for_mongodb: bool,
}

impl Case {
    pub(super) fn body(&self) -> String {
        let parts = self.stages.iter().map(|(name, operand)| {
            let text = if *name == "$sort" {
                let pairs = operand.as_array().unwrap().iter();
                let keys: Vec<_> = pairs.map(|key| format!("{}:{}", key[0], key[1])).collect();
                format!("{{{}}}", keys.join(","))
            } else {
                operand.to_string()
            };
            match (self.kind, *name) {
                ("aggregate", _) => format!("{{\"{name}\":{text}}}"),
                (_, "$match") => format!("\"filter\":{text}"),
                (_, "$project") => format!("\"projection\":{text}"),
                _ => format!("\"{}\":{text}", &name[1..]),
            }
        });
        let parts = parts.collect::<Vec<_>>().join(",");
        if self.kind == "aggregate" {
            format!("{{\"pipeline\":[{parts}]}}")
        } else {
            format!("{{{parts}}}")
        }
    }
}

impl Generator {
    pub(super) fn new(seed: u64, for_mongodb: bool) -> Self {
        let rng = Rng::with_seed(seed);
        Self { rng, for_mongodb }
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.rng.usize(..items.len())].clone()
    }

    fn one_in(&mut self, odds: u8) -> bool {
        self.rng.u8(..odds) == 0
    }

    fn several(
        &mut self,
        min: usize,
        max: usize,
        mut one: impl FnMut(&mut Self) -> Value,
    ) -> Value {
        (0..self.rng.usize(min..=max)).map(|_| one(self)).collect()
    }

    fn scalar(&mut self) -> Value {
        match self.rng.u8(..16) {
            0 | 1 => Value::Null,
            2 => json!(self.rng.bool()),
            3..=7 => json!(self.rng.i8(-1..3)),
            8 | 9 => json!(self.pick(&[-1.5, -0.0, 0.1, 1.0, 2.0, 2.5, 1e-300, 5e-324, -1e300])),
            10 => match self.rng.i64(-1..4) {
                3 => json!(9_007_199_254_740_992.0),
                offset => json!((1 << 53) + offset),
            },
            11 => json!(format!(
                "{}{}",
                "é".repeat(self.pick(&[255, 256])),
                self.pick(&NAMES)
            )),
            _ => json!(self.pick(&["", "a", "a", "A", "ab", "b", "1", "é", "😀", "\u{ffff}"])),
        }
    }

    fn value(&mut self, depth: u8) -> Value {
        match self.rng.u8(..8) {
            0 | 1 if depth > 0 => self.several(0, 3, |this| this.value(depth - 1)),
            2 if depth > 0 => self.object(depth - 1),
            3 if depth > 1 => self.several(1, 2, |this| this.object(depth - 2)),
            _ => self.scalar(),
        }
    }

    fn object(&mut self, depth: u8) -> Value {
        let mut fields = Map::new();
        for name in NAMES {
            if !self.one_in(3) {
                fields.insert(name.to_owned(), self.value(depth));
            }
        }
        Value::Object(fields)
    }

    fn point(&mut self) -> [i32; 2] {
        [self.rng.i32(-18..=18) * 10, self.rng.i32(-8..=8) * 10]
    }

    pub(super) fn payload(&mut self) -> Value {
        let mut payload = self.object(3);
        if !self.one_in(8) {
            let reach = self.pick(&[100_000, 40_000_000_000, 9_000_000_000_000]);
            payload["t"] = json!(946_684_800_000 + self.rng.i64(-reach..reach));
        }
        let [lon, lat] = self.point();
        match self.rng.u8(..if self.for_mongodb { 4 } else { 7 }) {
            0 => payload["at"] = json!([lon, lat]),
            1 => payload["at"] = json!({"type": "Point", "coordinates": [lon, lat]}),
            2 => payload["at"] = json!([[lon, lat], self.point()]),
            3 => {}
            4 => payload["at"] = json!({"lat": lat, "lon": lon}),
            _ => (payload["lon"], payload["lat"]) = (json!(lon), json!(lat)),
        }
        payload
    }

    /// Times of arrival repeat, and do not follow the ids.
    pub(super) fn received_at(&mut self) -> u64 {
        self.rng.u64(1..12)
    }

    fn shape(&mut self) -> Value {
        if self.rng.bool() {
            json!({"$box": [self.point(), self.point()]})
        } else {
            json!({"$centerSphere": [self.point(), self.pick(&[0.01, 0.51, 1.23, 2.9])]})
        }
    }

    fn operand(&mut self) -> Value {
        let depth = self.pick(&[0, 0, 1]);
        self.value(depth)
    }

    fn operators(&mut self, depth: u8) -> Value {
        let mut all = Map::new();
        for _ in 0..self.pick(&[1, 1, 2]) {
            let (name, operand) = match self.rng.u8(..15) {
                0..=5 => (
                    self.pick(&["$eq", "$ne", "$gt", "$gte", "$lt", "$lte"]),
                    self.operand(),
                ),
                6 | 7 => {
                    let max = self.pick(&[3, 14]);
                    (
                        self.pick(&["$in", "$nin"]),
                        self.several(0, max, Self::operand),
                    )
                }
                8 => ("$exists", json!(self.rng.bool())),
                9 => ("$size", json!(self.rng.u8(..3))),
                10 => {
                    all.insert("$options".to_owned(), json!(self.pick(&["", "i", "ms"])));
                    (
                        "$regex",
                        json!(self.pick(&["^a", "b$", "^.$", "", r"\d|A"])),
                    )
                }
                11 | 12 if depth > 0 => ("$not", self.operators(depth - 1)),
                13 if depth > 0 => ("$elemMatch", self.operators(depth - 1)),
                14 if depth > 0 => ("$elemMatch", self.clauses(depth - 1, false)),
                _ => ("$eq", self.scalar()),
            };
            all.insert(name.to_owned(), operand);
        }
        Value::Object(all)
    }

    fn clauses(&mut self, depth: u8, top: bool) -> Value {
        let mut all = Map::new();
        for _ in 0..self.pick(&[1, 1, 1, 2]) {
            let (name, operand) = match self.rng.u8(..16) {
                0..=2 if depth > 0 => (
                    self.pick(&["$and", "$or", "$nor"]),
                    self.several(1, 3, |this| this.clauses(depth - 1, top)),
                ),
                3 | 4 if top => {
                    let mut bound = || json!(f64::from(self.rng.i8(-2..30)) / 2.0);
                    let (a, b) = (bound(), bound());
                    let forms = [
                        json!({"$gt": a, "$lte": b}),
                        json!({"$gte": a}),
                        json!({"$lt": a}),
                        json!({"$in": [a, b]}),
                        self.operators(1),
                    ];
                    (self.pick(&["_id", "_received_at"]), self.pick(&forms))
                }
                5 if top && !self.for_mongodb && self.rng.bool() => ("$geoWithin", self.shape()),
                5 if top => ("at", json!({"$geoWithin": self.shape()})),
                6..=8 => (self.pick(&PATHS), self.operand()),
                _ => (self.pick(&PATHS), self.operators(depth)),
            };
            all.insert(name.to_owned(), operand);
        }
        Value::Object(all)
    }

    fn filter(&mut self) -> Value {
        if self.one_in(8) {
            json!({})
        } else {
            self.clauses(2, true)
        }
    }

    fn sort(&mut self) -> Value {
        let first = [self.pick(&PATHS), self.pick(&PATHS), "_received_at", "_id"];
        let mut names = vec![self.pick(&first)];
        if self.one_in(3) {
            names.push(if self.for_mongodb {
                "t"
            } else {
                self.pick(&["t", "b.b"])
            });
        }
        if names[0] != "_id" && (self.for_mongodb || self.one_in(3)) {
            names.push("_id");
        }
        names
            .into_iter()
            .map(|name| json!([name, self.pick(&[1, -1])]))
            .collect()
    }

    fn date(&mut self) -> Value {
        let (unit, size) = (self.pick(&UNITS), self.pick(&[1, 1, 2, 5, 7, 100]));
        let mut options = json!({"date": {"$toDate": "$t"}, "unit": unit, "binSize": size});
        if self.rng.bool() {
            options["startOfWeek"] = json!(self.pick(&["mon", "Friday", "sat", "sunday"]));
        }
        json!({"$dateTrunc": options})
    }

    fn expression(&mut self, depth: u8) -> Value {
        match self.rng.u8(..12) {
            0 => json!({"$literal": self.scalar()}),
            1 => json!(self.pick(&["text", "$$ROOT.a", "$$ROOT"])),
            2 | 3 if depth > 0 => json!({"x": self.expression(0), "y": self.expression(0)}),
            4 if depth > 0 => json!({"x": self.expression(0)}),
            _ => json!(format!("${}", self.pick(&PATHS))),
        }
    }

    fn projection(&mut self) -> Value {
        let (mut fields, keep) = (Map::new(), self.rng.bool());
        for choices in [["a", "a.b", "a.b.c", "a.0"], ["b", "b.c", "b.a", "c"]] {
            let value = match self.rng.u8(..8) {
                0 | 1 if keep => self.expression(1),
                2 if keep => self.several(0, 2, |this| this.expression(1)),
                3 if keep => self.date(),
                _ => json!(u8::from(keep)),
            };
            fields.insert(self.pick(&choices).to_owned(), value);
        }
        if self.one_in(4) {
            fields.insert("_id".to_owned(), json!(self.rng.bool()));
        }
        if self.one_in(10) {
            return json!({"_id": self.rng.u8(..2)});
        }
        Value::Object(fields)
    }

    fn unwind(&mut self) -> Value {
        let path = format!("${}", self.pick(&PATHS));
        match self.rng.u8(..3) {
            0 => json!(path),
            1 => json!({"path": path, "preserveNullAndEmptyArrays": self.rng.bool()}),
            _ => {
                json!({"path": path, "preserveNullAndEmptyArrays": true, "includeArrayIndex": "z"})
            }
        }
    }

    fn group(&mut self) -> Value {
        let keys = [
            Value::Null,
            self.date(),
            self.expression(1),
            self.expression(1),
        ];
        let mut group = json!({"_id": self.pick(&keys), "c": {"$sum": 1}});
        for name in ["a", "b"] {
            let operator = self.pick(&["$sum", "$avg", "$min", "$max", "$first", "$last"]);
            group[name] = json!({operator: self.expression(1)});
        }
        group
    }

    fn stage(&mut self, name: &'static str) -> (&'static str, Value) {
        let operand = match name {
            "$match" => self.filter(),
            "$sort" => self.sort(),
            "$skip" => json!(self.rng.u8(..5)),
            "$limit" => json!(self.rng.u8(1..25)),
            "$project" => self.projection(),
            "$unwind" => self.unwind(),
            "$group" => self.group(),
            _ => json!("n"),
        };
        (name, operand)
    }

    pub(super) fn case(&mut self) -> Case {
        let kind = self.pick(&["find", "find", "count", "aggregate"]);
        let mut names = vec!["$sort", "$skip", "$limit"];
        match kind {
            "count" => names.clear(),
            "find" => names.push("$project"),
            _ if self.for_mongodb => {
                // A projection's objects are not sorted by field name, so no stage compares them.
                names.extend(["$unwind", "$match"]);
                names.push(self.pick(&["$group", "$group", "$project", "$count"]));
            }
            _ => {
                names.extend(["$unwind", "$match", "$group"]);
                self.rng.shuffle(&mut names);
                names.push(self.pick(&["$project", "$project", "$count"]));
            }
        }
        names.retain(|_| self.rng.bool());
        if kind != "aggregate" || self.rng.bool() {
            names.insert(0, "$match");
        }
        let stages = names.into_iter().map(|name| self.stage(name)).collect();
        let case = Case { kind, stages };
        // In a pipeline, MongoDB can project before it sorts, which shifts array positions.
        let by_position = |(name, keys): &(&str, Value)| {
            *name == "$sort" && keys[0][0].as_str().unwrap().contains(['0', '1'])
        };
        if self.for_mongodb && kind == "aggregate" && case.stages.iter().any(by_position) {
            return self.case();
        }
        case
    }
}
