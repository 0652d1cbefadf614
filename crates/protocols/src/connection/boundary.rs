//! Follows the frames that a leader sends through a tunnel, so that the entry node knows where it
//! can insert a close. It reads the head of each frame and skips the rest.

use menzil_base::config::Protocol;

/// Longer heads are lines of Redis whose text does not matter.
const HEAD_BYTES_MAX: usize = 24;

#[derive(Default)]
pub(super) struct Boundary {
    head: Vec<u8>,
    /// Bytes of the current frame that follow its head and have not passed.
    body_bytes: usize,
    /// Elements that the current Redis reply still lacks.
    elements: usize,
    /// The leader has sent CONNACK, or the `open` of AMQP 1.0.
    pub(super) is_open: bool,
    /// The leader has begun to close the connection itself.
    pub(super) is_closed: bool,
}

impl Boundary {
    /// Whether the bytes so far end with a whole frame.
    pub(super) fn is_reached(&self) -> bool {
        self.head.is_empty() && self.body_bytes == 0 && self.elements == 0
    }

    /// Takes all bytes, or with `stops` only those up to the next boundary. Returns their number.
    pub(super) fn pass(&mut self, protocol: Protocol, bytes: &[u8], stops: bool) -> usize {
        let mut passed = 0;
        loop {
            let skipped = self.body_bytes.min(bytes.len() - passed);
            self.body_bytes -= skipped;
            passed += skipped;
            let Some(&byte) = bytes.get(passed).filter(|_| !(stops && self.is_reached())) else {
                return passed;
            };
            passed += 1;
            if self.head.len() < HEAD_BYTES_MAX {
                self.head.push(byte);
            }
            let body_bytes = match protocol {
                Protocol::Amqp => self.amqp(),
                Protocol::Amqp1 => self.amqp1(),
                Protocol::Mqtt => self.mqtt(),
                Protocol::Stream => self.stream(),
                Protocol::Resp => (byte == b'\n').then(|| self.resp()),
                Protocol::MqttWs | Protocol::Http | Protocol::Metrics => self.websocket(),
            };
            if let Some(body_bytes) = body_bytes {
                self.body_bytes = body_bytes;
                self.head.clear();
            }
        }
    }

    /// The head of a method frame includes the class and method (AMQP 0-9-1 §4.2.3).
    fn amqp(&mut self) -> Option<usize> {
        match self.head.as_slice() {
            [1, _, _, size @ .., 0, class, 0, method] if size.len() == 4 => {
                self.is_closed |= matches!((class, method), (10, 50 | 51));
                Some(big_endian(size).saturating_sub(3))
            }
            [2..=u8::MAX, _, _, size @ ..] if size.len() == 4 => Some(big_endian(size) + 1),
            _ => None,
        }
    }

    /// The head includes the descriptor, unless the frame is empty (AMQP 1.0 §2.3).
    fn amqp1(&mut self) -> Option<usize> {
        let size = big_endian(self.head.get(..4)?);
        match self.head.get(7..)? {
            [_] if size <= 8 => Some(0),
            [_, _, _, code] => {
                self.is_open |= *code == 0x10;
                self.is_closed |= *code == 0x18;
                Some(size.saturating_sub(11))
            }
            _ => None,
        }
    }

    /// The head is the size and the key. 0x16 is `Close` or its response.
    fn stream(&mut self) -> Option<usize> {
        let (size, key) = self.head.first_chunk::<6>()?.split_at(4);
        self.is_closed |= key.ends_with(&[0x16]);
        Some(big_endian(size).saturating_sub(2))
    }

    /// MQTT 5.0 §2.1.1.
    fn mqtt(&mut self) -> Option<usize> {
        let [kind, length @ ..] = self.head.as_slice() else {
            return None;
        };
        length.last().filter(|last| **last < 0x80)?;
        self.is_open |= *kind == 0x20;
        self.is_closed |= *kind == 0xE0;
        let digits = length.iter().rev();
        Some(digits.fold(0, |sum, digit| sum << 7 | usize::from(digit & 0x7F)))
    }

    /// RFC 6455 §5.2. A server's frames have no mask.
    fn websocket(&mut self) -> Option<usize> {
        self.is_closed |= self.head.first() == Some(&0x88);
        match self.head.as_slice() {
            [_, length @ 0..=125] => Some(usize::from(*length)),
            [_, 126, length @ ..] if length.len() == 2 => Some(big_endian(length)),
            [_, 127, length @ ..] if length.len() == 8 => Some(big_endian(length)),
            _ => None,
        }
    }

    /// The head is one line.
    fn resp(&mut self) -> usize {
        self.is_closed |= self.head.starts_with(b"-LOADING");
        self.elements = self.elements.saturating_sub(1);
        let digits = self.head.get(1..).unwrap_or_default().trim_ascii_end();
        let count = str::from_utf8(digits)
            .ok()
            .and_then(|one| one.parse::<u32>().ok());
        match (self.head.first(), count.map(|count| count as usize)) {
            (Some(b'$'), Some(count)) => return count + 2,
            (Some(b'*' | b'>'), Some(count)) => self.elements += count,
            (Some(b'%'), Some(count)) => self.elements += 2 * count,
            _ => {}
        }
        0
    }
}

fn big_endian(bytes: &[u8]) -> usize {
    (bytes.iter()).fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last frame closes the connection.
    fn check(protocol: Protocol, frames: &[&[u8]]) {
        let all = frames.concat();
        for cut in 1..all.len() {
            let mut boundary = Boundary::default();
            assert_eq!(boundary.pass(protocol, &all[..cut], false), cut);
            let end = cut + boundary.pass(protocol, &all[cut..], true);
            let mut ends = (1..=frames.len()).map(|count| frames[..count].concat().len());
            assert_eq!(
                Some(end),
                ends.find(|end| *end >= cut),
                "{protocol:?} {cut}"
            );
            assert!(boundary.is_reached());
            assert_eq!(boundary.is_closed, end == all.len());
        }
    }

    #[test]
    fn the_next_boundary_is_found_wherever_the_stream_is_cut() {
        let long = |head: &[u8], count| [head, &vec![0x88; count]].concat();
        let heartbeat = b"\x08\0\0\0\0\0\0\xCE";
        let open_ok = b"\x01\0\0\0\0\0\x05\0\x0A\0\x29\0\xCE";
        let close_ok = b"\x01\0\0\0\0\0\x04\0\x0A\0\x33\xCE";
        let body = long(b"\x03\0\x01\0\0\x01\x02", 259);
        check(Protocol::Amqp, &[open_ok, heartbeat, &body, close_ok]);
        let transfer = long(b"\0\0\x01\x0B\x02\0\0\x01\0\x53\x14", 256);
        let close = b"\0\0\0\x0C\x02\0\0\0\0\x53\x18\x45";
        check(
            Protocol::Amqp1,
            &[&transfer, b"\0\0\0\x08\x02\0\0\0", close],
        );
        let publish = long(b"\x30\x82\x01", 130);
        check(
            Protocol::Mqtt,
            &[b"\x20\x02\0\0", &publish, b"\xD0\0", b"\xE0\x01\x8B"],
        );
        let (medium, large) = (
            long(b"\x82\x7E\0\x80", 128),
            long(b"\x82\x7F\0\0\0\0\0\0\x01\0", 256),
        );
        check(
            Protocol::MqttWs,
            &[b"\x8A\0", &medium, &large, b"\x88\x02\x03\xE8"],
        );
        let replies: [&[u8]; 6] = [
            b"$-1\r\n",
            b">3\r\n$7\r\nmessage\r\n$1\r\nt\r\n$4\r\n*1\r\n\r\n",
            b"%1\r\n+modules\r\n*0\r\n",
            b"*2\r\n:1\r\n*1\r\n_\r\n",
            b"-ERR a line that is longer than any head\r\n",
            b"-LOADING why\r\n",
        ];
        check(Protocol::Resp, &replies);
    }
}
