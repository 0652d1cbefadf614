//! Seeded documents and queries. Few names and values are used, so that they often meet.

use fastrand::Rng;
use serde_json::{Map, Value, json};

/// Paths with and without an index in the tests that create indexes.
pub(super) const INDEXED: [&str; 7] = ["a", "b", "a.b", "a.0", "lat", "s", "t"];
const PATHS: [&str; 14] = [
    "a", "a", "a", "b", "b", "c", "a.a", "a.b", "a.b", "b.c", "a.b.c", "a.0", "a.1.b", "b.a.0",
];
const NAMES: [&str; 3] = ["a", "b", "c"];
const ZONES: [&str; 5] = [
    "Europe/Berlin",
    "Europe/Istanbul",
    "America/New_York",
    "Australia/Lord_Howe",
    "-03:30",
];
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
                let keys: Vec<_> = operand
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|key| format!("{}:{}", key[0], key[1]))
                    .collect();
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

    fn eighths(&mut self) -> Value {
        if self.rng.bool() {
            json!(self.rng.i32(-6..8) * 5)
        } else {
            json!(f64::from(self.rng.i32(-200..200)) / 8.0)
        }
    }

    /// A time near a change of the clocks, or of the year.
    fn iso(&mut self) -> Value {
        let day = self.pick(&[
            "2026-03-29",
            "2026-10-25",
            "2026-03-08",
            "2026-11-01",
            "2026-10-03",
            "2027-01-01",
            "2015-06-30",
        ]);
        let hour = self.rng.u8(..24);
        let minute = self.rng.u8(..60);
        let end = self.pick(&["Z", ".250Z", "+03:00", "-08:00"]);
        json!(format!("{day}T{hour:02}:{minute:02}:07{end}"))
    }

    pub(super) fn payload(&mut self) -> Value {
        let mut payload = self.object(3);
        if !self.one_in(8) {
            let reach = self.pick(&[100_000, 40_000_000_000, 9_000_000_000_000]);
            payload["t"] = json!(946_684_800_000 + self.rng.i64(-reach..reach));
        }
        // These have one type, or are null or missing, so that every operator accepts them.
        for (name, value) in [
            ("n", self.eighths()),
            ("pm2.5", self.eighths()),
            ("digits", json!(self.pick(&["69.8", "-1", "1e3", ".5"]))),
            (
                "s",
                json!(self.pick(&["", "a", "a/b", "a/b/c", "ab/c", "a//c", "b/b"])),
            ),
            ("iso", self.iso()),
        ] {
            if !self.one_in(8) {
                payload[name] = if self.one_in(12) { Value::Null } else { value };
            }
        }
        let [lon, lat] = self.point();
        match self.rng.u8(..if self.for_mongodb { 4 } else { 7 }) {
            0 => payload["at"] = json!([lon, lat]),
            1 => payload["at"] = json!({"type": "Point", "coordinates": [lon, lat]}),
            2 => payload["at"] = json!([[lon, lat], self.point()]),
            3 => {}
            4 => payload["at"] = json!({"lat": lat, "lon": lon}),
            _ => {
                payload["lon"] = json!(lon);
                payload["lat"] = json!(lat);
            }
        }
        payload
    }

    /// Times of arrival repeat, and do not follow the ids.
    pub(super) fn received_at(&mut self) -> u64 {
        self.rng.u64(1..12)
    }

    /// No generated point is on one of its edges.
    fn triangle(&mut self) -> Value {
        let lon = f64::from(self.rng.i32(-12..=12) * 10);
        let lat = f64::from(self.rng.i32(-3..=3) * 10);
        let [a, b, c] =
            [[-51.37, -43.11], [54.73, -31.93], [7.19, 48.59]].map(|[x, y]| [lon + x, lat + y]);
        if self.rng.bool() {
            return json!({"$polygon": [a, b, c]});
        }
        json!({"$geometry": {"type": "Polygon", "coordinates": [self.pick(&[[a, b, c, a], [a, c, b, a]])]}})
    }

    fn shape(&mut self) -> Value {
        if self.one_in(3) {
            self.triangle()
        } else if self.rng.bool() {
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
            let (name, operand) = match self.rng.u8(..19) {
                16 | 17 if top => ("$expr", self.truth(2)),
                18 if top && !self.for_mongodb => (
                    "s",
                    json!({"$topic": self.pick(&["a/#", "a/+", "+/b/#", "a/+/c", "a/b", "#"])}),
                ),
                0..=2 if depth > 0 => (
                    self.pick(&["$and", "$or", "$nor"]),
                    self.several(1, 3, |this| this.clauses(depth - 1, top)),
                ),
                3 | 4 if top => {
                    let mut bound = || json!(f64::from(self.rng.i8(-2..30)) / 2.0);
                    let a = bound();
                    let b = bound();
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
        let unit = self.pick(&UNITS);
        let size = self.pick(&[1, 1, 2, 5, 7, 100]);
        let mut options = json!({"date": {"$toDate": "$t"}, "unit": unit, "binSize": size});
        if self.rng.bool() {
            options["startOfWeek"] = json!(self.pick(&["mon", "Friday", "sat", "sunday"]));
        }
        if self.rng.bool() {
            options["date"] = json!({"$toDate": "$iso"});
            options["timezone"] = json!(self.pick(&ZONES));
        }
        json!({"$dateTrunc": options})
    }

    fn field(&mut self) -> Value {
        json!(format!("${}", self.pick(&PATHS)))
    }

    /// An expression whose value is a multiple of a power of two, null or missing.
    fn number(&mut self, depth: u8) -> Value {
        let constant = self.eighths();
        let dotted = json!({"$getField": "pm2.5"});
        let Some(below) = depth.checked_sub(1) else {
            return self.pick(&[json!("$n"), json!("$n"), dotted, json!({"$abs": constant})]);
        };
        let a = self.number(below);
        let b = self.number(below);
        match self.rng.u8(..9) {
            0..=2 => json!({self.pick(&["$add", "$subtract", "$multiply"]): [a, b]}),
            3 => json!({self.pick(&["$abs", "$floor", "$ceil", "$toInt", "$toLong"]): a}),
            4 => json!({"$mod": [a, self.pick(&[json!(3), json!(-7), json!(2.5)])]}),
            5 => json!({"$cond": [self.truth(below), a, b]}),
            6 => json!({"$ifNull": [a, b]}),
            7 => json!({"$pow": [self.number(0), 2]}),
            _ => a,
        }
    }

    fn truth(&mut self, depth: u8) -> Value {
        let comparison = self.pick(&["$eq", "$ne", "$gt", "$gte", "$lt", "$lte"]);
        match self.rng.u8(..8) {
            0 | 1 if depth > 0 => {
                json!({self.pick(&["$and", "$or"]): self.several(0, 3, |this| this.truth(depth - 1))})
            }
            2 if depth > 0 => json!({"$not": [self.truth(depth - 1)]}),
            3 => json!({comparison: [self.number(depth), self.number(0)]}),
            4 => json!({comparison: [self.field(), self.scalar()]}),
            5 => json!({"$in": [self.field(), self.several(0, 4, Self::scalar)]}),
            6 => json!({self.pick(&["$isNumber", "$and"]): [self.field()]}),
            _ => json!({comparison: [self.field(), self.field()]}),
        }
    }

    fn computed(&mut self) -> Value {
        let levels = json!({"$split": ["$s", "/"]});
        match self.rng.u8(..16) {
            0 | 1 => self.number(2),
            2 | 3 => {
                json!({self.pick(&["$round", "$trunc"]): [self.number(1), self.rng.i8(-2..3)]})
            }
            4 => json!({"$divide": [self.number(1), self.pick(&[3, -8])]}),
            5 => json!({"$sqrt": {"$abs": self.number(1)}}),
            6 => self.truth(2),
            7 => json!({"$cmp": [self.field(), self.field()]}),
            8 => json!({"$toDouble": self.pick(&["$digits", "$n"])}),
            9 => {
                json!({"$convert": {"input": self.pick(&["$digits", "$s", "$n"]), "to": "double", "onError": "?", "onNull": 0}})
            }
            10 => json!({"$getField": {"field": self.pick(&NAMES), "input": self.field()}}),
            11 => json!({"$arrayElemAt": [levels, self.rng.i8(-3..3)]}),
            12 => self.pick(&[
                json!({"$first": levels}),
                json!({"$last": levels}),
                json!({"$size": {"$ifNull": [levels, []]}}),
                json!({"$concat": ["$s", "$digits"]}),
            ]),
            13 => {
                let branch = |this: &mut Self| json!({"case": this.truth(1), "then": this.field()});
                json!({"$switch": {"branches": self.several(1, 3, branch), "default": "none"}})
            }
            _ => {
                let mut options = json!({"date": {"$toDate": "$iso"}});
                if self.rng.bool() {
                    options["timezone"] = json!(self.pick(&ZONES));
                }
                if self.rng.bool() {
                    options["format"] =
                        json!("%Y-%m-%d %H:%M:%S.%L %z, %b %B %j %u %U %G-%V 100%%");
                }
                json!({"$dateToString": options})
            }
        }
    }

    fn expression(&mut self, depth: u8) -> Value {
        match self.rng.u8(..18) {
            12.. => self.computed(),
            0 => json!({"$literal": self.scalar()}),
            1 => json!(self.pick(&["text", "$$ROOT.a", "$$ROOT"])),
            2 | 3 if depth > 0 => json!({"x": self.expression(0), "y": self.expression(0)}),
            4 if depth > 0 => json!({"x": self.expression(0)}),
            _ => self.field(),
        }
    }

    fn projection(&mut self) -> Value {
        let mut fields = Map::new();
        let keep = self.rng.bool();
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
        let (name, output) = match self.rng.u8(..8) {
            0 => ("z", json!({"$push": self.expression(1)})),
            1 => ("set", json!({"$addToSet": self.expression(1)})),
            2 => (
                "z",
                json!({self.pick(&["$stdDevPop", "$stdDevSamp"]): self.number(1)}),
            ),
            3 => {
                let order = json!({self.pick(&["a", "a.b", "n", "t"]): self.pick(&[1, -1])});
                let options = json!({"sortBy": order, "output": self.expression(1)});
                ("z", json!({self.pick(&["$top", "$bottom"]): options}))
            }
            _ => return group,
        };
        group[name] = output;
        group
    }

    fn bucket(&mut self) -> Value {
        let boundaries = self.pick(&[json!([-10, 0, 1, 2.5, 20]), json!(["", "a/b", "b"])]);
        let value = self.pick(&["$n", "$s", "$a", "$b.c"]);
        let mut bucket = json!({"groupBy": value, "boundaries": boundaries, "default": "other"});
        if self.rng.bool() {
            bucket["output"] = self.group();
            bucket["output"].as_object_mut().unwrap().remove("_id");
        }
        bucket
    }

    /// A sort that an index can serve, with a limit or a group.
    pub(super) fn indexed_case(&mut self) -> Case {
        let filters = [
            json!({}),
            json!({}),
            self.filter(),
            json!({"s": {"$topic": "a/#"}}),
            json!({"s": {"$in": ["a", "rare", null]}}),
            json!({"a": {self.pick(&["$gt", "$lte"]): self.scalar()}}),
        ];
        let mut names = vec![self.pick(&["a", "a", "a.b", "t", "_received_at"])];
        match self.rng.u8(..6) {
            0 => names.insert(0, "s"),
            1 => names.push("_id"),
            2 => names.push("n"),
            _ => {}
        }
        let sort = names
            .into_iter()
            .map(|name| json!([name, self.pick(&[1, -1])]))
            .collect();
        let key = self.pick(&[
            json!("$s"),
            json!("$s"),
            json!({"x": "$s"}),
            json!("$b"),
            json!(1),
        ]);
        let last = if self.rng.bool() {
            ("$limit", json!(self.pick(&[1, 2, 10, 150])))
        } else {
            (
                "$group",
                json!({"_id": key, "id": {self.pick(&["$first", "$last"]): "$_id"}}),
            )
        };
        Case {
            kind: "aggregate",
            stages: vec![("$match", self.pick(&filters)), ("$sort", sort), last],
        }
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
            "$bucket" => self.bucket(),
            "$addFields" | "$set" => {
                json!({self.pick(&["a", "a.b", "b.c.a"]): self.expression(1), "z": self.computed()})
            }
            "$replaceRoot" => json!({"newRoot": {"x": self.expression(1), "y": self.computed()}}),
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
                names.push(self.pick(&[
                    "$group",
                    "$group",
                    "$group",
                    "$bucket",
                    "$project",
                    "$addFields",
                    "$set",
                    "$replaceRoot",
                    "$count",
                ]));
            }
            _ => {
                names.extend([
                    "$unwind",
                    "$match",
                    self.pick(&["$group", "$group", "$bucket"]),
                ]);
                self.rng.shuffle(&mut names);
                names.push(self.pick(&[
                    "$project",
                    "$project",
                    "$addFields",
                    "$set",
                    "$replaceRoot",
                    "$count",
                ]));
            }
        }
        names.retain(|_| self.rng.bool());
        if kind != "aggregate" || self.rng.bool() {
            names.insert(0, "$match");
        }
        let stages = names.into_iter().map(|name| self.stage(name)).collect();
        let case = Case { kind, stages };
        // In a pipeline, or with a projection of a position, MongoDB can project before it sorts,
        // which shifts array positions.
        let by_position = |(name, keys): &(&str, Value)| {
            *name == "$sort" && keys[0][0].as_str().unwrap().contains(['0', '1'])
        };
        let projects =
            |(name, fields): &(&str, Value)| *name == "$project" && fields.get("a.0").is_some();
        let may_shift = kind == "aggregate" || case.stages.iter().any(projects);
        if self.for_mongodb && may_shift && case.stages.iter().any(by_position) {
            return self.case();
        }
        case
    }
}
