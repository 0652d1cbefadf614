//! Writes a large message body to the journal as several chunk records.
//!
//! The chunks of one body are consecutive records. The journal keeps a record while it has
//! references, and each queue entry of the message holds one reference to every chunk.

use bytes::Bytes;
use menzil_model::fact::{Chunks, Extent};
use menzil_model::{Fact, Message};

use crate::api::Context;

/// Writes the chunks of a large body as journal records with a reference count of `references`, and
/// returns the message's sizes and chunk locations. Writes nothing if `references` is 0.
fn write_body_chunks(cx: &mut Context<'_>, message: &Message, references: usize) -> Extent {
    let references = u32::try_from(references).unwrap_or(u32::MAX);
    let chunks: &[Bytes] = if references > 0 {
        message.chunks()
    } else {
        &[]
    };

    let mut written = Chunks::default();
    for chunk in chunks {
        let index = cx.log.append(&Fact::Chunk(chunk.clone()), references);
        if written.count == 0 {
            written.first = index;
        }
        written.count += 1;
    }
    Extent {
        body_bytes: message.body_bytes(),
        total_bytes: message.total_bytes(),
        chunks: written,
    }
}

/// Returns the sizes and chunk locations for a message's journal record. Reuses the existing
/// `chunks` of a large body, if any, and otherwise writes them.
pub(crate) fn write_or_reuse_body_chunks(
    cx: &mut Context<'_>,
    message: &Message,
    chunks: Chunks,
    references: usize,
) -> Extent {
    if chunks.count > 0 && references > 0 {
        reuse_body_chunks(cx, message, chunks, references)
    } else {
        write_body_chunks(cx, message, references)
    }
}

/// Like [`write_body_chunks`], but reuses the body chunks that are already in the journal.
fn reuse_body_chunks(
    cx: &mut Context<'_>,
    message: &Message,
    chunks: Chunks,
    references: usize,
) -> Extent {
    // Each call adds one reference to every chunk.
    for _ in 0..references {
        cx.log.retain_run(chunks.first, chunks.count.into());
    }
    Extent {
        body_bytes: message.body_bytes(),
        total_bytes: message.total_bytes(),
        chunks,
    }
}
