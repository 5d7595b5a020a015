//! Parses sizes such as `64MiB`, `10 GB` or `4096`, for configuration, flags and policies.

/// Binary units come first, in descending order, so that the first one that divides a size is the largest.
pub const UNITS: [(&str, u64); 11] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
    ("kB", 1_000),
    ("B", 1),
    ("", 1),
];

/// The bytes of a whole number with an optional unit.
///
/// # Errors
/// A message that says why the text is no size.
pub fn parse(text: &str) -> Result<u64, String> {
    let invalid = || format!("{text:?} is not a size: write bytes or a whole number with KiB, MiB, GiB or TiB");
    let trimmed = text.trim();
    let digits = trimmed.trim_end_matches(|c: char| !c.is_ascii_digit());
    let suffix = trimmed[digits.len()..].trim_start();
    let (_, unit) = UNITS.into_iter().find(|(name, _)| *name == suffix).ok_or_else(invalid)?;
    let count: u64 = digits.parse().map_err(|_| invalid())?;
    count.checked_mul(unit).ok_or_else(|| format!("{text:?} is more than 2^64 bytes"))
}
