//! The polygons of `$geoWithin`. A point on an edge is inside.
//!
//! The edges of a `$geometry` are arcs of great circles. The gnomonic projection around the
//! polygon's centre makes them straight, so the same test serves for both kinds.

use super::geo::Point;
use super::syntax::needs;
use super::value::Value;
use crate::Error;

const CORNERS_MAX: usize = 10_000;
/// How far from an edge rounding may have moved a point, in degrees or radians.
const TOLERANCE: f64 = 1e-12;
/// The projection needs all corners in one hemisphere.
const REACH_DEGREES_MAX: f64 = 89.0;

pub(super) struct Polygon {
    /// The centre of the projection. `None` if longitude and latitude are a plane.
    centre: Option<Point>,
    /// The outline and the holes.
    rings: Vec<Vec<[f64; 2]>>,
    pub(super) latitudes: (f64, f64),
}

impl Polygon {
    /// Parses `$polygon`.
    pub(super) fn flat(operand: &Value) -> Result<Self, Error> {
        let corners = ring(operand).filter(|it| (3..=CORNERS_MAX).contains(&it.len()));
        let corners =
            corners.ok_or_else(|| needs("$polygon", "3 to 10000 corners: [[lon, lat], ...]"))?;
        let latitudes = || corners.iter().map(|corner| corner.lat);
        Ok(Self {
            centre: None,
            rings: vec![corners.iter().map(|it| [it.lon, it.lat]).collect()],
            latitudes: (
                latitudes().fold(f64::MAX, f64::min) - 1e-5,
                latitudes().fold(f64::MIN, f64::max) + 1e-5,
            ),
        })
    }

    /// Parses `$geometry`.
    pub(super) fn of_geojson(geometry: &Value) -> Result<Vec<Self>, Error> {
        let coordinates = geometry.get("coordinates").unwrap_or(&Value::Null);
        let all = match geometry.get("type").and_then(Value::as_str) {
            Some("Polygon") => std::slice::from_ref(coordinates),
            Some("MultiPolygon") => coordinates.as_array().unwrap_or_default(),
            _ => &[],
        };
        let corners = all
            .iter()
            .flat_map(Value::children)
            .flat_map(Value::children);
        let is_valid =
            (1..=CORNERS_MAX).contains(&corners.count()) && geometry.get("crs").is_none();
        let polygons = is_valid.then(|| all.iter().map(Self::spherical).collect());
        polygons.flatten().ok_or_else(|| {
            let form = "a GeoJSON Polygon or MultiPolygon within one hemisphere, without crs and \
                        with at most 10000 corners [lon, lat]; each ring has at least 4, and ends \
                        with its first";
            needs("$geometry", form)
        })
    }

    fn spherical(rings: &Value) -> Option<Self> {
        let is_closed = |it: &Vec<Point>| {
            it.len() >= 4 && it.first() == it.last() && it.iter().all(|it| it.is_on_earth())
        };
        let rings: Vec<_> = rings
            .as_array()?
            .iter()
            .map(|it| ring(it).filter(is_closed))
            .collect::<Option<_>>()?;
        let centre = centre(rings.first()?.get(1..)?);
        let distances = rings.iter().flatten().map(|it| centre.distance(*it));
        let reach = distances.fold(0.0, f64::max).to_degrees() + 1e-5;
        let projected = |ring: &Vec<Point>| ring.iter().map(|it| project(centre, *it)).collect();
        (reach < REACH_DEGREES_MAX).then_some(Self {
            centre: Some(centre),
            rings: rings.iter().map(projected).collect::<Option<_>>()?,
            latitudes: (centre.lat - reach, centre.lat + reach),
        })
    }

    /// A ray from a point inside crosses an odd number of edges.
    pub(super) fn contains(&self, point: Point) -> bool {
        let projected = match self.centre {
            Some(centre) => project(centre, point).filter(|_| point.is_on_earth()),
            None => Some([point.lon, point.lat]),
        };
        let Some([x, y]) = projected else {
            return false;
        };
        let mut is_inside = false;
        for ring in &self.rings {
            for (from, to) in ring.iter().zip(ring.iter().cycle().skip(1)) {
                let [[ax, ay], [bx, by]] = [from, to].map(|[u, v]| [u - x, v - y]);
                let cross = ax * by - ay * bx;
                let is_near = |a: f64, b: f64| a.min(b) <= TOLERANCE && a.max(b) >= -TOLERANCE;
                if is_near(ax, bx)
                    && is_near(ay, by)
                    && cross.abs() <= TOLERANCE * (bx - ax).hypot(by - ay)
                {
                    return true;
                }
                is_inside ^= (ay > 0.0) != (by > 0.0) && (cross > 0.0) == (by > ay);
            }
        }
        is_inside
    }
}

fn ring(corners: &Value) -> Option<Vec<Point>> {
    corners.as_array()?.iter().map(Point::of_pair).collect()
}

/// The direction of the sum of the corners, as vectors from the centre of the earth.
fn centre(corners: &[Point]) -> Point {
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

/// `None` for the far hemisphere.
fn project(centre: Point, point: Point) -> Option<[f64; 2]> {
    let (centre_sin, centre_cos) = centre.lat.to_radians().sin_cos();
    let (lat_sin, lat_cos) = point.lat.to_radians().sin_cos();
    let (lon_sin, lon_cos) = (point.lon - centre.lon).to_radians().sin_cos();
    let height = centre_sin * lat_sin + centre_cos * lat_cos * lon_cos;
    let north = centre_cos * lat_sin - centre_sin * lat_cos * lon_cos;
    (height > 1e-3).then(|| [lat_cos * lon_sin / height, north / height])
}
