//! Decompresses gzip, zstd, bzip2 and xz, with limits against decompression bombs. The codec is
//! detected by magic number, not by file name.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::rc::Rc;

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::error::ReadError;

/// A delivery stream may compress data that its source has already compressed.
pub(super) const LAYERS_MAX: usize = 2;

/// The output size that is allowed regardless of the compression ratio.
const BASE_SIZE_BYTES: u64 = 64 << 20;

/// Bounds the memory of the zstd and xz decoders. Enough for `xz -9` and `zstd --long`.
const WINDOW_BYTES_MAX: u32 = 128 << 20;

#[derive(Clone, Copy)]
enum Codec {
    Gzip,
    Zstd,
    Bzip2,
    Xz,
}

/// A limit on decompressed size that grows with the input consumed, so the file's size need not be
/// known.
#[derive(Clone)]
pub(super) struct SizeLimit {
    /// The bytes read from the file so far.
    file_bytes: Rc<Cell<u64>>,
    ratio_max: u64,
}

/// Returns the file's content with up to [`LAYERS_MAX`] layers of compression removed, and the size
/// limit that applies to it.
pub(super) fn decompress<'r>(
    file: impl Read + 'r,
) -> Result<(Box<dyn Read + 'r>, SizeLimit), ReadError> {
    let file_bytes = Rc::default();
    let mut content: Box<dyn Read> =
        Box::new(CountingReader { file, bytes: Rc::clone(&file_bytes) });
    let mut size_limit = SizeLimit { file_bytes, ratio_max: Codec::Gzip.ratio_max() };

    for _ in 0..=LAYERS_MAX {
        let (first_bytes, whole) = peek(content)?;
        let Some(codec) = Codec::detect(&first_bytes)? else {
            return Ok((whole, size_limit));
        };
        size_limit.ratio_max = size_limit.ratio_max.max(codec.ratio_max());
        let decompressed = codec.decoder(BufReader::new(whole));
        content =
            Box::new(LimitedReader { decompressed, bytes: 0, size_limit: size_limit.clone() });
    }
    Err(ReadError::TooManyLayers)
}

/// Returns up to four leading bytes, and a reader that still yields the whole stream.
pub(super) fn peek<'r>(mut reader: impl Read + 'r) -> io::Result<(Vec<u8>, Box<dyn Read + 'r>)> {
    let mut first_bytes = Vec::new();
    reader.by_ref().take(4).read_to_end(&mut first_bytes)?;
    Ok((first_bytes.clone(), Box::new(Cursor::new(first_bytes).chain(reader))))
}

impl Codec {
    /// Returns `None` for uncompressed data, and an error for a known but unsupported format.
    fn detect(first_bytes: &[u8]) -> Result<Option<Self>, ReadError> {
        match first_bytes {
            [0x1f, 0x8b, ..] => Ok(Some(Self::Gzip)),
            // Files from pzstd start with a skippable frame.
            b"\x28\xb5\x2f\xfd" | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Ok(Some(Self::Zstd)),
            [b'B', b'Z', b'h', b'1'..=b'9'] => Ok(Some(Self::Bzip2)),
            b"\xfd7zX" => Ok(Some(Self::Xz)),
            b"PK\x03\x04" => Err(ReadError::UnsupportedCompression("zip")),
            b"7z\xbc\xaf" => Err(ReadError::UnsupportedCompression("7-Zip")),
            b"\x04\x22\x4d\x18" => Err(ReadError::UnsupportedCompression("lz4")),
            b"PAR1" => Err(ReadError::UnsupportedCompression("Parquet")),
            _ => Ok(None),
        }
    }

    /// Returns the highest compression ratio that is accepted.
    ///
    /// gzip compresses real logs about 20:1, and a single repeated line about 300:1. The other
    /// codecs compress a repeated line more than 3,000:1.
    fn ratio_max(self) -> u64 {
        match self {
            Self::Gzip => 100,
            Self::Zstd | Self::Bzip2 | Self::Xz => 500,
        }
    }

    /// Returns a decoder that also reads concatenated files.
    fn decoder<'r>(self, compressed: impl BufRead + 'r) -> Box<dyn Read + 'r> {
        match self {
            Self::Gzip => Box::new(MultiGzDecoder::new(compressed)),
            Self::Zstd => Box::new(ZstdFrames::new(compressed)),
            Self::Bzip2 => Box::new(MultiBzDecoder::new(compressed)),
            Self::Xz => Box::new(XzReader::new_mem_limit(compressed, true, WINDOW_BYTES_MAX >> 10)),
        }
    }
}

impl SizeLimit {
    pub(super) fn check(&self, bytes: u64) -> Result<(), ReadError> {
        if bytes > BASE_SIZE_BYTES + self.ratio_max * self.file_bytes.get() {
            return Err(ReadError::DecompressionBomb { ratio_max: self.ratio_max });
        }
        Ok(())
    }
}

struct CountingReader<R> {
    file: R,
    bytes: Rc<Cell<u64>>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.bytes.set(self.bytes.get() + count as u64);
        Ok(count)
    }
}

/// A decoder's output, with the size limit enforced and decoding errors reported as
/// `ReadError::Corrupt`.
struct LimitedReader<R> {
    decompressed: R,
    bytes: u64,
    size_limit: SizeLimit,
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count =
            self.decompressed.read(buffer).map_err(|error| match ReadError::from(error) {
                ReadError::Io(error) => io::Error::other(ReadError::Corrupt(error)),
                other => io::Error::other(other),
            })?;
        self.bytes += count as u64;
        self.size_limit.check(self.bytes).map_err(io::Error::other)?;
        Ok(count)
    }
}

/// A zstd decoder that reads all frames and verifies their checksums. The reader in `ruzstd` stops
/// after the first frame, and ignores checksums.
struct ZstdFrames<R> {
    compressed: R,
    frame: FrameDecoder,
}

impl<R: BufRead> ZstdFrames<R> {
    fn new(compressed: R) -> Self {
        let mut frame = FrameDecoder::new();
        frame.set_max_window_size(WINDOW_BYTES_MAX.into());
        Self { compressed, frame }
    }

    /// Reads the next frame's header, or discards the frame if it is skippable.
    fn begin_frame(&mut self) -> io::Result<()> {
        match self.frame.reset(&mut self.compressed) {
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => {
                let mut skipped = self.compressed.by_ref().take(length.into());
                if io::copy(&mut skipped, &mut io::sink())? < length.into() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                Ok(())
            }
            result => result.map_err(io::Error::other),
        }
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.frame.can_collect() == 0 {
            if !self.frame.is_finished() {
                let one_block = BlockDecodingStrategy::UptoBlocks(1);
                self.frame
                    .decode_blocks(&mut self.compressed, one_block)
                    .map_err(io::Error::other)?;
                continue;
            }

            let checksum = self.frame.get_checksum_from_data();
            if checksum.is_some() && checksum != self.frame.get_calculated_checksum() {
                return Err(io::Error::other("a checksum does not match"));
            }
            if self.compressed.fill_buf()?.is_empty() {
                return Ok(0);
            }
            self.begin_frame()?;
        }
        self.frame.read(buffer)
    }
}
