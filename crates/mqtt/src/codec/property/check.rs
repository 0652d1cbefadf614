//! Validates that properties are well-formed and allowed in their packet.

use menzil_model::wire::Reader;

use super::id::{Place, PropertyId, ValueType};
use super::{Properties, read_field};
use crate::codec::header::read_integer;
use crate::codec::text::{TextPolicy, check_text};
use crate::codec::violation::Rule;

/// Validates all properties. Parse errors take precedence over protocol errors (§1.2: a packet that
/// cannot be parsed is malformed).
///
/// # Errors
/// The first parse error, or otherwise the first protocol error.
pub(in crate::codec) fn check(
    bytes: &[u8],
    place: Place,
    policy: TextPolicy,
) -> Result<Properties<'_>, Rule> {
    let mut rest = Reader::new(bytes);
    // This is a bit set of the property identifiers found so far.
    let mut seen = 0;
    let mut error = None;
    while !rest.is_empty() {
        let id = read_id(&mut rest)?;
        let is_valid = read_and_validate_value(id, &mut rest, policy)?;
        let property_error = if !id.is_allowed(place) {
            Some(Rule::PropertyMisplaced(id))
        } else if seen & id.bit() != 0 && !id.may_repeat(place) {
            Some(Rule::PropertyTwice(id))
        } else if is_valid {
            None
        } else {
            Some(Rule::PropertyValue(id))
        };
        error = error.or(property_error);
        seen |= id.bit();
    }

    let has_auth_data = seen & PropertyId::AuthenticationData.bit() != 0;
    let has_auth_method = seen & PropertyId::AuthenticationMethod.bit() != 0;
    if has_auth_data && !has_auth_method {
        error = error.or(Some(Rule::AuthWithoutMethod));
    }
    match error {
        Some(rule) => Err(rule),
        None => Ok(Properties { bytes, seen }),
    }
}

fn read_id(rest: &mut Reader<'_>) -> Result<PropertyId, Rule> {
    let number = read_integer(rest)?;
    PropertyId::new(number).ok_or(Rule::PropertyUnknown(number))
}

/// Reads one property value, and returns whether the property may have that value. Fails if the
/// value cannot be parsed.
fn read_and_validate_value(
    id: PropertyId,
    rest: &mut Reader<'_>,
    policy: TextPolicy,
) -> Result<bool, Rule> {
    let is_valid = match id.kind() {
        ValueType::Flag => rest.u8().map_err(|_| Rule::Truncated)? <= 1,
        ValueType::Short => is_in_range(id, u32::from(rest.u16().map_err(|_| Rule::Truncated)?)),
        ValueType::Long => is_in_range(id, rest.u32().map_err(|_| Rule::Truncated)?),
        ValueType::Variable => is_in_range(id, read_integer(rest)?),
        ValueType::Text => is_valid_text(id, read_text(rest, policy)?),
        ValueType::Binary => {
            read_field(rest).ok_or(Rule::Truncated)?;
            true
        }
        ValueType::Pair => {
            read_text(rest, policy)?;
            read_text(rest, policy)?;
            true
        }
    };
    Ok(is_valid)
}

fn is_in_range(id: PropertyId, value: u32) -> bool {
    value != 0 || !id.must_be_nonzero()
}

/// Whether a string value is valid: a response topic must be a topic name (MQTT-3.3.2-14).
fn is_valid_text(id: PropertyId, text: &[u8]) -> bool {
    id != PropertyId::ResponseTopic
        || (!text.is_empty() && !text.iter().any(|byte| b"+#".contains(byte)))
}

fn read_text<'a>(rest: &mut Reader<'a>, policy: TextPolicy) -> Result<&'a [u8], Rule> {
    let text = read_field(rest).ok_or(Rule::Truncated)?;
    check_text(text, policy)?;
    Ok(text)
}
