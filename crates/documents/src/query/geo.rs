//! The shapes of `$geoWithin`, and the ways to write a point.

use super::syntax::{self, needs, unknown};
use super::value::Value;
use crate::Error;

/// A position in degrees.
#[derive(Clone, Copy)]
pub(super) struct Point {
    lon: f64,
    lat: f64,
}

#[derive(Clone, Copy)]
pub(super) enum Shape {
    /// Two opposite corners.
    Box(Point, Point),
    /// The centre, and the radius in radians.
    Sphere(Point, f64),
}

impl Point {
    fn of_pair(value: &Value) -> Option<Self> {
        let [lon, lat, ..] = value.as_array()? else {
            return None;
        };
        Self::new(lon, lat)
    }

    fn of_fields(value: &Value) -> Option<Self> {
        Self::new(value.get("lon")?, value.get("lat")?)
    }

    fn of_geojson(value: &Value) -> Option<Self> {
        Self::of_pair(value.get("coordinates")?)
            .filter(|_| value.get("type").and_then(Value::as_str) == Some("Point"))
    }

    fn new(lon: &Value, lat: &Value) -> Option<Self> {
        let (lon, lat) = (lon.as_f64()?, lat.as_f64()?);
        Some(Self { lon, lat })
    }

    fn is_on_earth(self) -> bool {
        self.lon.abs() <= 180.0 && self.lat.abs() <= 90.0
    }

    /// The distance in radians, by the haversine formula.
    fn distance(self, other: Self) -> f64 {
        let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
        let scale = self.lat.to_radians().cos() * other.lat.to_radians().cos();
        let sum = haversine(self.lat - other.lat) + scale * haversine(self.lon - other.lon);
        2.0 * sum.sqrt().min(1.0).asin()
    }
}

impl Shape {
    pub(super) fn parse(operand: &Value) -> Result<Self, Error> {
        let (name, operand) = syntax::single(operand)
            .ok_or_else(|| needs("$geoWithin", "an object with either $box or $centerSphere"))?;
        match name {
            "$box" => Self::of_corners(operand)
                .ok_or_else(|| needs(name, "two corners: [[lon, lat], [lon, lat]]")),
            "$centerSphere" => Self::of_centre(operand).ok_or_else(|| {
                let form = "[[lon, lat], radius], with lon from -180 to 180, lat from -90 to 90 \
                            and the radius in radians (kilometres / 6378.1)";
                needs(name, form)
            }),
            _ => Err(unknown("$geoWithin shape", name, "$box, $centerSphere")),
        }
    }

    fn of_corners(operand: &Value) -> Option<Self> {
        let [a, b] = operand.as_array()? else {
            return None;
        };
        Some(Self::Box(Point::of_pair(a)?, Point::of_pair(b)?))
    }

    fn of_centre(operand: &Value) -> Option<Self> {
        let [centre, radius] = operand.as_array()? else {
            return None;
        };
        let (centre, radius) = (Point::of_pair(centre)?, radius.as_f64()?);
        (centre.is_on_earth() && radius >= 0.0).then_some(Self::Sphere(centre, radius))
    }

    /// Whether `value` is a point in the shape.
    pub(super) fn contains(self, value: &Value) -> bool {
        let point = Point::of_pair(value)
            .or_else(|| Point::of_geojson(value))
            .or_else(|| Point::of_fields(value));
        point.is_some_and(|point| self.contains_point(point))
    }

    /// Whether the fields `lat` and `lon` of a document are in the shape.
    pub(super) fn contains_fields(self, document: &Value) -> bool {
        Point::of_fields(document).is_some_and(|point| self.contains_point(point))
    }

    fn contains_point(self, point: Point) -> bool {
        let between = |a: f64, b: f64, it: f64| (a.min(b)..=a.max(b)).contains(&it);
        match self {
            Self::Box(a, b) => between(a.lon, b.lon, point.lon) && between(a.lat, b.lat, point.lat),
            Self::Sphere(centre, radius) => point.is_on_earth() && centre.distance(point) <= radius,
        }
    }

    /// A range that includes the latitude of every point in the shape.
    pub(super) fn latitudes(self) -> (f64, f64) {
        match self {
            Self::Box(a, b) => (a.lat.min(b.lat), a.lat.max(b.lat)),
            Self::Sphere(centre, radius) => {
                let reach = radius.to_degrees().min(180.0) + 1e-5;
                (centre.lat - reach, centre.lat + reach)
            }
        }
    }
}
