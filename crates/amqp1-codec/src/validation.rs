//! Checks the AMQP 1.0 sections of an imported message. An import supplies messages in their stored
//! form, so the checks of a publish have not run.
//!
//! The sections are in the *extension*, a prefix of the stored properties. Its *framing* is the
//! bytes that preceded the content of each data section; see the `original` module.

use menzil_model::wire::Reader;
use menzil_model::{Message, Properties};

use crate::original::{OriginalSections, read_constructor, split_annotations};
use crate::sections::Sections;
use crate::value::{Malformed, Value, WIDE_FORMAT_BIT};

/// Checks that a consumer would get a well-formed message, whose `user-id` is the `user_id` of the
/// stored properties.
pub fn check_extension(message: &Message) -> Result<(), Malformed> {
    let stored = message.properties();
    let (extension, _) = Properties::split(stored);
    if extension.is_empty() {
        return Ok(());
    }

    let (annotations, rest) = split_annotations(stored).ok_or(Malformed)?;
    annotations.check()?;
    // A message of another protocol has only annotations in its extension.
    if rest.is_empty() {
        return Ok(());
    }

    let original = OriginalSections::parse(stored).ok_or(Malformed)?;
    check_bare(original.bare, Properties::of_stored(stored).user_id)?;
    // The footer bytes must hold nothing but a footer section.
    require(Sections::read(original.footer)?.footer.len() == original.footer.len())?;
    if !original.framing.is_empty() {
        return check_framing(original.framing, message.body_bytes());
    }
    // Without framing, the stored body must itself consist of encoded sections. It is stored either
    // inline or in chunks.
    match message.chunks() {
        [] => check_encoded_body(message.inline_body()),
        chunks => check_encoded_body(&chunks.concat()),
    }
}

/// Checks that `bare` holds only properties and application properties, with a matching `user-id`.
fn check_bare(bare: &[u8], user_id: Option<&[u8]>) -> Result<(), Malformed> {
    let sections = Sections::read(bare)?;
    sections.check()?;
    let [properties, application_properties] = sections.bare;
    require(properties.len() + application_properties.len() == bare.len())?;
    let [_message_id, original_user] = sections.properties.fields();
    match original_user {
        Value::Binary(user) | Value::String(user) | Value::Symbol(user) => {
            require(user == user_id.unwrap_or_default())
        }
        _ => Ok(()),
    }
}

fn check_encoded_body(body: &[u8]) -> Result<(), Malformed> {
    require(Sections::read(body)?.body.len() == body.len())
}

/// Checks that the framing describes data sections that hold exactly the body.
fn check_framing(framing: &[u8], mut body_bytes: u64) -> Result<(), Malformed> {
    let mut reader = Reader::new(framing);
    loop {
        let (constructor, code) = read_constructor(&mut reader).ok_or(Malformed)?;
        let has_four_byte_size = code & WIDE_FORMAT_BIT != 0;
        // The constructor is valid if it forms a data section together with a size of zero.
        let zero_size: &[u8] = if has_four_byte_size { &[0; 4] } else { &[0] };
        let empty_section = [constructor, zero_size].concat();
        require(
            Sections::read(&empty_section)?
                .single_data_section
                .is_some(),
        )?;
        // The last section has no stored size. It takes the rest of the body, which must fit.
        if reader.is_empty() {
            return require(has_four_byte_size || u8::try_from(body_bytes).is_ok());
        }
        let size = if has_four_byte_size {
            reader.u32()?
        } else {
            reader.u8()?.into()
        };
        body_bytes = body_bytes.checked_sub(size.into()).ok_or(Malformed)?;
    }
}

fn require(is_valid: bool) -> Result<(), Malformed> {
    if is_valid { Ok(()) } else { Err(Malformed) }
}
