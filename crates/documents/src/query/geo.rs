//! The shapes of `$geoWithin` and `$near`, and the ways to write a point.

use std::sync::Arc;

use super::path::{Path, PathValue};
use super::polygon::Polygon;
use super::syntax::{self, operand_error, unknown_name_error};
use super::value::Value;
use crate::Error;

/// The radius of the earth that MongoDB uses.
const EARTH_RADIUS_METRES: f64 = 6_378_100.0;

/// The margin by which a range of latitudes is widened, to allow for rounding.
pub(super) const MARGIN_DEGREES: f64 = 1e-5;

/// A range of latitudes in degrees.
#[derive(Clone, Copy)]
pub(super) struct LatitudeRange {
    pub(super) south: f64,
    pub(super) north: f64,
}

/// A position in degrees.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Point {
    pub(super) lon: f64,
    pub(super) lat: f64,
}

#[derive(Clone)]
pub(super) enum Shape {
    /// Two opposite corners.
    Box(Point, Point),
    /// The centre, and the radius in radians.
    Sphere(Point, f64),
    Polygons(Arc<[Polygon]>),
    Near(Ring),
}

/// The points whose distance from a centre is within limits, in radians.
#[derive(Clone, Copy)]
pub(super) struct Ring {
    centre: Point,
    distance_min: f64,
    distance_max: f64,
}

/// The sort by distance that `$near` implies.
pub(super) struct DistanceSort {
    /// The field with the position. Without it, the top-level fields `lat` and `lon` are used.
    pub(super) path: Option<Path>,
    pub(super) ring: Ring,
}

impl Point {
    /// Reads a point from `[lon, lat]`, a `GeoJSON` point, or an object with `lon` and `lat`.
    fn from_value(value: &Value) -> Option<Self> {
        Self::from_pair(value)
            .or_else(|| Self::from_geojson(value))
            .or_else(|| Self::from_fields(value))
    }

    pub(super) fn from_pair(value: &Value) -> Option<Self> {
        let [lon, lat, ..] = value.as_array()? else {
            return None;
        };
        Self::new(lon, lat)
    }

    fn from_fields(value: &Value) -> Option<Self> {
        Self::new(value.get("lon")?, value.get("lat")?)
    }

    fn from_geojson(value: &Value) -> Option<Self> {
        if value.get("type")?.as_str()? != "Point" {
            return None;
        }
        Self::from_pair(value.get("coordinates")?)
    }

    fn new(lon: &Value, lat: &Value) -> Option<Self> {
        let lon = lon.as_f64()?;
        let lat = lat.as_f64()?;
        Some(Self { lon, lat })
    }

    pub(super) fn has_valid_coordinates(self) -> bool {
        self.lon.abs() <= 180.0 && self.lat.abs() <= 90.0
    }

    /// The distance in radians, by the haversine formula.
    pub(super) fn distance(self, other: Self) -> f64 {
        let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
        let scale = self.lat.to_radians().cos() * other.lat.to_radians().cos();
        let sum = haversine(self.lat - other.lat) + scale * haversine(self.lon - other.lon);
        2.0 * sum.sqrt().min(1.0).asin()
    }
}

impl Ring {
    fn parse(name: &str, operand: &Value) -> Result<Self, Error> {
        let radians = |key, default| match operand.get(key) {
            Some(metres) => {
                Some(metres.as_f64().filter(|metres| *metres >= 0.0)? / EARTH_RADIUS_METRES)
            }
            None => Some(default),
        };
        let centre = operand.get("$geometry").and_then(Point::from_geojson);
        let (Some(centre), Some(distance_min), Some(distance_max)) = (
            centre.filter(|point| point.has_valid_coordinates()),
            radians("$minDistance", 0.0),
            radians("$maxDistance", f64::MAX),
        ) else {
            let form = "{\"$geometry\": {\"type\": \"Point\", \"coordinates\": [lon, lat]}}, \
                        optionally with $minDistance and $maxDistance in metres";
            return Err(operand_error(name, form));
        };
        syntax::check_options(
            name,
            operand,
            &["$geometry", "$minDistance", "$maxDistance"],
        )?;
        Ok(Self {
            centre,
            distance_min,
            distance_max,
        })
    }

    /// Returns the distance of a point from the centre, or `None` if it is outside the ring.
    fn distance(self, point: Point) -> Option<f64> {
        let distance = self.centre.distance(point);
        let is_in_range = (self.distance_min..=self.distance_max).contains(&distance);
        (point.has_valid_coordinates() && is_in_range).then_some(distance)
    }
}

impl DistanceSort {
    /// The distance of a document's nearest position in the ring.
    pub(super) fn distance(&self, document: &Value) -> Option<f64> {
        let mut points = Vec::new();
        if let Some(path) = &self.path {
            path.any_value(document, &mut |found| {
                if let PathValue::Field(value) | PathValue::Element(value) = found {
                    // An array is either a list of points or one coordinate pair, so try both.
                    let items = value.as_array().unwrap_or_default().iter();
                    points.extend(items.chain([value]).map(Point::from_value));
                }
                // Continue with the other values at the path.
                false
            });
        }
        if points.is_empty() {
            points.push(Point::from_fields(document));
        }
        points
            .into_iter()
            .flatten()
            .filter_map(|point| self.ring.distance(point))
            .reduce(f64::min)
    }
}

impl Shape {
    /// Parses the operand of `$geoWithin`, `$near` or `$nearSphere`.
    pub(super) fn parse(operator: &str, operand: &Value) -> Result<Self, Error> {
        if operator != "$geoWithin" {
            return Ring::parse(operator, operand).map(Self::Near);
        }
        let known = "$box, $centerSphere, $polygon, $geometry";
        let (name, operand) = syntax::single_field(operand)
            .ok_or_else(|| operand_error(operator, &format!("an object with one of {known}")))?;
        match name {
            "$box" => Self::parse_box(operand)
                .ok_or_else(|| operand_error(name, "two corners: [[lon, lat], [lon, lat]]")),
            "$centerSphere" => Self::parse_sphere(operand).ok_or_else(|| {
                let form = "[[lon, lat], radius], with lon from -180 to 180, lat from -90 to 90 \
                            and the radius in radians (kilometres / 6378.1)";
                operand_error(name, form)
            }),
            "$polygon" => Ok(Self::Polygons(Arc::new([Polygon::parse_planar(operand)?]))),
            "$geometry" => Ok(Self::Polygons(Polygon::parse_geojson(operand)?.into())),
            _ => Err(unknown_name_error("$geoWithin shape", name, known)),
        }
    }

    fn parse_box(operand: &Value) -> Option<Self> {
        let [a, b] = operand.as_array()? else {
            return None;
        };
        Some(Self::Box(Point::from_pair(a)?, Point::from_pair(b)?))
    }

    fn parse_sphere(operand: &Value) -> Option<Self> {
        let [centre, radius] = operand.as_array()? else {
            return None;
        };
        let centre = Point::from_pair(centre)?;
        let radius = radius.as_f64()?;
        (centre.has_valid_coordinates() && radius >= 0.0).then_some(Self::Sphere(centre, radius))
    }

    /// Whether `value` is a point in the shape.
    pub(super) fn contains(&self, value: &Value) -> bool {
        Point::from_value(value).is_some_and(|point| self.contains_point(point))
    }

    /// Whether the fields `lat` and `lon` of a document are in the shape.
    pub(super) fn contains_lat_lon_fields(&self, document: &Value) -> bool {
        Point::from_fields(document).is_some_and(|point| self.contains_point(point))
    }

    fn contains_point(&self, point: Point) -> bool {
        let between = |a: f64, b: f64, degrees: f64| (a.min(b)..=a.max(b)).contains(&degrees);
        match self {
            Self::Box(a, b) => between(a.lon, b.lon, point.lon) && between(a.lat, b.lat, point.lat),
            Self::Sphere(centre, radius) => {
                point.has_valid_coordinates() && centre.distance(point) <= *radius
            }
            Self::Polygons(polygons) => polygons.iter().any(|polygon| polygon.contains(point)),
            Self::Near(ring) => ring.distance(point).is_some(),
        }
    }

    /// A range that includes the latitude of every point in the shape.
    pub(super) fn latitudes(&self) -> LatitudeRange {
        match self {
            Self::Box(a, b) => LatitudeRange {
                south: a.lat.min(b.lat),
                north: a.lat.max(b.lat),
            },
            Self::Sphere(centre, distance_max)
            | Self::Near(Ring {
                centre,
                distance_max,
                ..
            }) => {
                let radius = distance_max.to_degrees().min(180.0) + MARGIN_DEGREES;
                LatitudeRange {
                    south: centre.lat - radius,
                    north: centre.lat + radius,
                }
            }
            Self::Polygons(polygons) => {
                let mut south = f64::MAX;
                let mut north = f64::MIN;
                for polygon in polygons.iter() {
                    south = south.min(polygon.latitudes.south);
                    north = north.max(polygon.latitudes.north);
                }
                LatitudeRange { south, north }
            }
        }
    }
}
