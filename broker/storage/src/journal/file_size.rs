//! Chooses the size of journal files. Pure functions.
//!
//! A group's share of a file must reach a minimum size to be promoted, which makes the file a segment of that group
//! ([`crate::maintenance`]). Smaller shares are copied. So files are enlarged when many groups write at once.
//!
//! A lower minimum would multiply the segments and their memory. Files are not larger by default, because an empty
//! node would fill them, and read them at every start.

/// The largest multiple of the configured file size.
pub(crate) const SIZE_FACTOR_MAX: u64 = 4;
/// The size beyond which `scaled_size` does not enlarge a file.
const BYTES_MAX: u64 = 4 << 30;

/// The size of a file that is `size_factor` times as large as `usual`, within the limits above.
pub(crate) fn scaled_size(usual: u64, size_factor: u64) -> u64 {
    (usual * size_factor.clamp(1, SIZE_FACTOR_MAX)).min(BYTES_MAX.max(usual))
}

/// The smallest multiple of the `usual` file size at which the promotable shares would fill `quarters` quarters of a
/// file, or 1 if no size is enough. `shares` are the groups' bytes in a file of `file_bytes`, and are assumed to grow
/// in proportion to the file. A share is promotable from `share_min` bytes.
pub(crate) fn size_factor(shares: &[u64], file_bytes: u64, usual: u64, share_min: u64, quarters: u64) -> u64 {
    for factor in [1, 2, SIZE_FACTOR_MAX] {
        let new_file_bytes = scaled_size(usual, factor);
        // The bytes of the present file whose groups would be promoted in the new file.
        let mut promotable_bytes = 0;
        for &share in shares {
            let new_share = u128::from(share) * u128::from(new_file_bytes) / u128::from(file_bytes.max(1));
            // Leave a margin of 25 %, because shares vary from file to file.
            if new_share * 4 >= u128::from(share_min) * 5 {
                promotable_bytes += share;
            }
        }
        if promotable_bytes >= file_bytes / 4 * quarters {
            return factor;
        }
    }
    1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_grow_with_the_groups_that_share_them_as_long_as_that_helps() {
        let usual = 64 << 20;
        let least = 512 << 10;
        let of = |groups: u64, file_bytes: u64| {
            size_factor(&vec![file_bytes / groups; groups as usize], file_bytes, usual, least, 3)
        };
        assert_eq!([1, 100, 200, 256, 400, 1024].map(|groups| of(groups, usual)), [1, 1, 2, 4, 4, 1]);
        assert_eq!([1, 100, 200, 256, 400, 1024].map(|groups| of(groups, 4 * usual)), [1, 1, 2, 4, 4, 1]);
        // Neither many tiny shares nor a half-full file make files grow.
        let many_small: Vec<u64> = [20 << 20; 3].into_iter().chain([100; 5000]).collect();
        assert_eq!(size_factor(&many_small, usual, usual, least, 3), 1);
        assert_eq!(size_factor(&[200 << 10; 160], usual, usual, least, 3), 1);
        assert_eq!(
            (scaled_size(3 << 30, 4), scaled_size(4 << 30, 4), scaled_size(usual, 0)),
            (4 << 30, 4 << 30, usual)
        );
    }
}
