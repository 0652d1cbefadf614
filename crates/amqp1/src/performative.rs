//! Reads the fields of the performatives that a client sends (AMQP 1.0 §2.7).

use menzil_amqp1_codec::{Items, Malformed, Value};
use menzil_core::forwarding::{self, Identify};

/// The fields of a list, read in order. A field of the wrong type is malformed.
pub(crate) struct FieldReader<'a> {
    items: Items<'a>,
}

impl<'a> FieldReader<'a> {
    #[inline]
    pub(crate) fn new(items: Items<'a>) -> Self {
        Self { items }
    }

    #[inline]
    pub(crate) fn optional_number(&mut self) -> Result<Option<u32>, Malformed> {
        self.items.next_number()
    }

    #[inline]
    pub(crate) fn number(&mut self) -> Result<u32, Malformed> {
        self.optional_number()?.ok_or(Malformed)
    }

    /// Reads a boolean that defaults to false.
    #[inline]
    pub(crate) fn flag(&mut self) -> Result<bool, Malformed> {
        Ok(self.items.next_flag()?.unwrap_or_default())
    }

    #[inline]
    pub(crate) fn bytes(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        self.items.next_bytes()
    }

    pub(crate) fn map(&mut self) -> Result<Items<'a>, Malformed> {
        match self.items.field()? {
            Value::Null => Ok(Items::default()),
            Value::Map(entries) => Ok(entries),
            _ => Err(Malformed),
        }
    }

    #[inline]
    pub(crate) fn skip(&mut self, count: usize) -> Result<&mut Self, Malformed> {
        for _ in 0..count {
            self.items.field()?;
        }
        Ok(self)
    }
}

/// The values of `snd-settle-mode`.
pub(crate) const UNSETTLED: u32 = 0;
pub(crate) const SETTLED: u32 = 1;

/// The fields of `attach`. `is_receiver` is the client's role on the link.
pub(crate) struct Attach<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) handle: u32,
    pub(crate) is_receiver: bool,
    pub(crate) sender_mode: Option<u32>,
    pub(crate) receiver_mode: Option<u32>,
    /// The encoded source.
    pub(crate) source: &'a [u8],
    /// The encoded target.
    pub(crate) target: &'a [u8],
    /// Whether the client tries to resume a link with unsettled deliveries.
    pub(crate) is_resuming: bool,
    pub(crate) delivery_count: u32,
    pub(crate) message_bytes_max: Option<u64>,
    pub(crate) properties: Items<'a>,
}

impl<'a> Attach<'a> {
    pub(crate) fn read(items: Items<'a>) -> Result<Self, Malformed> {
        let mut fields = FieldReader::new(items);
        Ok(Self {
            name: fields.bytes()?.ok_or(Malformed)?,
            handle: fields.number()?,
            is_receiver: fields.items.next_flag()?.ok_or(Malformed)?,
            sender_mode: fields.optional_number()?,
            receiver_mode: fields.optional_number()?,
            source: fields.items.encoded_field()?,
            target: fields.items.encoded_field()?,
            is_resuming: {
                let unsettled = fields.map()?;
                let is_incomplete = fields.flag()?;
                !unsettled.is_empty() || is_incomplete
            },
            delivery_count: fields.optional_number()?.unwrap_or_default(),
            message_bytes_max: fields
                .items
                .field()?
                .integer()
                .and_then(|size| size.try_into().ok()),
            // The offered and desired capabilities are ignored.
            properties: fields.skip(2)?.map()?,
        })
    }
}

/// The fields of `flow`. Without a `handle`, the frame concerns only the session.
pub(crate) struct Flow {
    pub(crate) next_incoming_id: Option<u32>,
    pub(crate) incoming_window: u32,
    pub(crate) next_outgoing_id: u32,
    pub(crate) outgoing_window: u32,
    pub(crate) handle: Option<u32>,
    pub(crate) delivery_count: Option<u32>,
    pub(crate) credit: Option<u32>,
    pub(crate) drain: bool,
    pub(crate) echo: bool,
    /// The identifiers of the next messages that the client forwards from another broker, by which
    /// duplicates are detected. They come from a property that is a Menzil extension.
    pub(crate) forwarded_ids: Option<Identify>,
}

impl Flow {
    pub(crate) fn read(items: Items<'_>) -> Result<Self, Malformed> {
        let mut fields = FieldReader::new(items);
        Ok(Self {
            next_incoming_id: fields.optional_number()?,
            incoming_window: fields.number()?,
            next_outgoing_id: fields.number()?,
            outgoing_window: fields.number()?,
            handle: fields.optional_number()?,
            delivery_count: fields.optional_number()?,
            credit: fields.optional_number()?,
            // The field `available` is ignored.
            drain: fields.skip(1)?.flag()?,
            echo: fields.flag()?,
            forwarded_ids: match fields.map()?.get(forwarding::ARGUMENT.as_bytes()) {
                Value::Null => None,
                Value::Binary(bytes) => Some(Identify::decode(bytes).ok_or(Malformed)?),
                _ => return Err(Malformed),
            },
        })
    }
}

/// One frame of a delivery.
pub(crate) struct TransferFrame<'a> {
    pub(crate) handle: u32,
    pub(crate) id: Option<u32>,
    pub(crate) tag: &'a [u8],
    pub(crate) format: u32,
    pub(crate) is_settled: bool,
    pub(crate) has_more: bool,
    pub(crate) is_aborted: bool,
    pub(crate) payload: &'a [u8],
}

impl<'a> TransferFrame<'a> {
    #[inline]
    pub(crate) fn read(items: Items<'a>, payload: &'a [u8]) -> Result<Self, Malformed> {
        let mut fields = FieldReader::new(items);
        Ok(Self {
            handle: fields.number()?,
            id: fields.optional_number()?,
            tag: fields.bytes()?.unwrap_or_default(),
            format: fields.optional_number()?.unwrap_or_default(),
            is_settled: fields.flag()?,
            has_more: fields.flag()?,
            // The fields `rcv-settle-mode`, `state` and `resume` are ignored.
            is_aborted: !fields.items.is_empty() && fields.skip(3)?.flag()?,
            payload,
        })
    }
}

/// The fields of `disposition`, which applies to the delivery numbers from `first` to `last`.
pub(crate) struct Disposition<'a> {
    pub(crate) is_receiver: bool,
    pub(crate) first: u32,
    pub(crate) last: Option<u32>,
    pub(crate) is_settled: bool,
    /// The remaining fields, of which the first is the delivery state.
    pub(crate) remaining_fields: Items<'a>,
}

impl<'a> Disposition<'a> {
    #[inline]
    pub(crate) fn read(items: Items<'a>) -> Result<Self, Malformed> {
        let mut fields = FieldReader::new(items);
        Ok(Self {
            is_receiver: fields.items.next_flag()?.ok_or(Malformed)?,
            first: fields.number()?,
            last: fields.optional_number()?,
            is_settled: fields.flag()?,
            remaining_fields: fields.items,
        })
    }
}
