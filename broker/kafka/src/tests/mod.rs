//! Tests of the codec, and the random messages that they use.

mod hostile;
mod oracle;

use bytes::Bytes;

use crate::{ErrorCode, Float, Records, Secret, Uuid};

/// SplitMix64.
pub(crate) struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.next() as usize % choices.len()]
    }
}

/// A value with every field set at random.
pub(crate) trait Sample {
    fn sample(random: &mut Random) -> Self;
}

macro_rules! samples {
    ($($type:ty = |$random:ident| $value:expr;)*) => {$(
        impl Sample for $type {
            fn sample($random: &mut Random) -> Self {
                $value
            }
        }
    )*};
}

samples! {
    bool = |random| random.pick(&[false, true]);
    i8 = |random| random.next() as i8;
    i16 = |random| random.next() as i16;
    u16 = |random| random.next() as u16;
    i32 = |random| random.next() as i32;
    i64 = |random| random.next() as i64;
    Float = |random| Float(f64::from(i32::sample(random)) / 8.0);
    ErrorCode = |random| ErrorCode(i16::sample(random));
    Uuid = |random| Uuid(std::array::from_fn(|_| random.next() as u8));
    // A compact length takes a second byte from 127 on.
    String = |random| (0..random.pick(&[0, 1, 5, 5, 126, 127])).map(|_| random.pick(&['a', 'b', 'c', 'é'])).collect();
    Bytes = |random| String::sample(random).replace('é', "d").into();
    Secret = |random| Secret(Bytes::sample(random));
    Records = |random| Vec::<Bytes>::sample(random).into();
}

impl<T: Sample> Sample for Option<T> {
    fn sample(random: &mut Random) -> Self {
        random.pick(&[false, true, true]).then(|| T::sample(random))
    }
}

impl<T: Sample> Sample for Vec<T> {
    fn sample(random: &mut Random) -> Self {
        (0..random.pick(&[0, 1, 2, 2])).map(|_| T::sample(random)).collect()
    }
}
