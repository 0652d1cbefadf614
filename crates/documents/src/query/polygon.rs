//! The polygons of `$geoWithin`. A point on an edge is inside.
//!
//! A `$polygon` lies in a plane and has straight edges. A `$geometry` lies on the sphere, and its
//! edges are arcs of great circles. The gnomonic projection around the polygon's centre makes
//! those arcs straight, so one containment test serves for both operators.

use super::geo::{LatitudeRange, MARGIN_DEGREES, Point};
use super::syntax::operand_error;
use super::value::Value;
use crate::Error;

const CORNERS_MAX: usize = 10_000;
/// How far from an edge rounding may have moved a point, in degrees or radians.
const TOLERANCE: f64 = 1e-12;
/// The projection needs all corners in one hemisphere.
const RADIUS_DEGREES_MAX: f64 = 89.0;
/// The projection divides by a point's height above the base of the hemisphere, in earth radii.
const HEIGHT_MIN: f64 = 1e-3;

pub(super) struct Polygon {
    /// The centre of the projection. `None` if longitude and latitude are a plane.
    centre: Option<Point>,
    /// The outline and the holes.
    rings: Vec<Vec<[f64; 2]>>,
    pub(super) latitudes: LatitudeRange,
}

impl Polygon {
    /// Parses `$polygon`.
    pub(super) fn parse_planar(operand: &Value) -> Result<Self, Error> {
        let corners = parse_ring(operand)
            .filter(|corners| (3..=CORNERS_MAX).contains(&corners.len()))
            .ok_or_else(|| operand_error("$polygon", "3 to 10000 corners: [[lon, lat], ...]"))?;
        let latitudes = || corners.iter().map(|corner| corner.lat);
        Ok(Self {
            centre: None,
            rings: vec![
                corners
                    .iter()
                    .map(|corner| [corner.lon, corner.lat])
                    .collect(),
            ],
            latitudes: LatitudeRange {
                south: latitudes().fold(f64::MAX, f64::min) - MARGIN_DEGREES,
                north: latitudes().fold(f64::MIN, f64::max) + MARGIN_DEGREES,
            },
        })
    }

    /// Parses `$geometry`.
    pub(super) fn parse_geojson(geometry: &Value) -> Result<Vec<Self>, Error> {
        let coordinates = geometry.get("coordinates").unwrap_or(&Value::Null);
        let polygons = match geometry.get("type").and_then(Value::as_str) {
            Some("Polygon") => std::slice::from_ref(coordinates),
            Some("MultiPolygon") => coordinates.as_array().unwrap_or_default(),
            _ => &[],
        };
        let corners = polygons
            .iter()
            .flat_map(Value::children)
            .flat_map(Value::children);
        let is_valid =
            (1..=CORNERS_MAX).contains(&corners.count()) && geometry.get("crs").is_none();
        let parsed = if is_valid {
            polygons.iter().map(Self::parse_spherical).collect()
        } else {
            None
        };
        parsed.ok_or_else(|| {
            let form = "a GeoJSON Polygon or MultiPolygon within one hemisphere, without crs and \
                        with at most 10000 corners [lon, lat]; each ring has at least 4, and ends \
                        with its first";
            operand_error("$geometry", form)
        })
    }

    /// Parses the rings of one polygon and projects them. Returns `None` if they are
    /// invalid or do not fit in one hemisphere.
    fn parse_spherical(rings: &Value) -> Option<Self> {
        let rings: Vec<_> = rings
            .as_array()?
            .iter()
            .map(parse_closed_ring)
            .collect::<Option<_>>()?;
        // Skip the first corner, which the last one repeats.
        let centre = centroid(rings.first()?.get(1..)?);
        let distances = rings
            .iter()
            .flatten()
            .map(|corner| centre.distance(*corner));
        let radius = distances.fold(0.0, f64::max).to_degrees() + MARGIN_DEGREES;
        let projected =
            |ring: &Vec<Point>| ring.iter().map(|corner| project(centre, *corner)).collect();
        (radius < RADIUS_DEGREES_MAX).then_some(Self {
            centre: Some(centre),
            rings: rings.iter().map(projected).collect::<Option<_>>()?,
            latitudes: LatitudeRange {
                south: centre.lat - radius,
                north: centre.lat + radius,
            },
        })
    }

    /// Whether a point is inside, which is the case if a ray from it crosses an odd number of
    /// edges.
    pub(super) fn contains(&self, point: Point) -> bool {
        let projected = match self.centre {
            Some(_) if !point.has_valid_coordinates() => None,
            Some(centre) => project(centre, point),
            None => Some([point.lon, point.lat]),
        };
        let Some([x, y]) = projected else {
            return false;
        };

        let mut is_inside = false;
        for ring in &self.rings {
            for ([from_x, from_y], [to_x, to_y]) in ring.iter().zip(ring.iter().cycle().skip(1)) {
                // The edge runs from a to b, in coordinates whose origin is the point.
                let ax = from_x - x;
                let ay = from_y - y;
                let bx = to_x - x;
                let by = to_y - y;
                let cross_product = ax * by - ay * bx;
                let spans_zero = |a: f64, b: f64| a.min(b) <= TOLERANCE && a.max(b) >= -TOLERANCE;
                let is_on_edge = spans_zero(ax, bx)
                    && spans_zero(ay, by)
                    && cross_product.abs() <= TOLERANCE * (bx - ax).hypot(by - ay);
                if is_on_edge {
                    return true;
                }

                // The ray is the positive half of the x axis.
                let crosses_axis = (ay > 0.0) != (by > 0.0);
                let is_to_the_right = (cross_product > 0.0) == (by > ay);
                if crosses_axis && is_to_the_right {
                    is_inside = !is_inside;
                }
            }
        }
        is_inside
    }
}

/// Parses a ring of `$geometry`, which has at least four corners and ends with its first.
fn parse_closed_ring(corners: &Value) -> Option<Vec<Point>> {
    let ring = parse_ring(corners)?;
    let is_valid = ring.len() >= 4
        && ring.first() == ring.last()
        && ring.iter().all(|corner| corner.has_valid_coordinates());
    is_valid.then_some(ring)
}

fn parse_ring(corners: &Value) -> Option<Vec<Point>> {
    corners.as_array()?.iter().map(Point::from_pair).collect()
}

/// The direction of the sum of the corners, as vectors from the centre of the earth.
fn centroid(corners: &[Point]) -> Point {
    let [x, y, z] = corners.iter().fold([0.0; 3], |[x, y, z], corner| {
        let lon = corner.lon.to_radians();
        let lat = corner.lat.to_radians();
        [
            x + lat.cos() * lon.cos(),
            y + lat.cos() * lon.sin(),
            z + lat.sin(),
        ]
    });
    Point {
        lon: f64::atan2(y, x).to_degrees(),
        lat: f64::atan2(z, f64::hypot(x, y)).to_degrees(),
    }
}

/// Projects a point onto the plane that touches the earth at `centre`. Returns `None` for a point
/// in the far hemisphere or very close to it.
fn project(centre: Point, point: Point) -> Option<[f64; 2]> {
    let (centre_sin, centre_cos) = centre.lat.to_radians().sin_cos();
    let (lat_sin, lat_cos) = point.lat.to_radians().sin_cos();
    let (lon_sin, lon_cos) = (point.lon - centre.lon).to_radians().sin_cos();
    let height = centre_sin * lat_sin + centre_cos * lat_cos * lon_cos;
    let north = centre_cos * lat_sin - centre_sin * lat_cos * lon_cos;
    (height > HEIGHT_MIN).then(|| [lat_cos * lon_sin / height, north / height])
}
