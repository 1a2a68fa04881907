//! The program and version of a server. They decide which commands it has and how it words errors.

use std::fmt;

/// A server program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Product {
    /// redis-server.
    Redis,
    /// valkey-server.
    Valkey,
}

/// A server program and its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version {
    /// The program.
    pub product: Product,
    /// Major, minor and patch version.
    pub number: (u32, u32, u32),
}

impl Version {
    /// A recent Valkey.
    pub const VALKEY_9_1: Self = Self::new(Product::Valkey, (9, 1, 2));
    /// A recent Redis.
    pub const REDIS_8_6: Self = Self::new(Product::Redis, (8, 6, 2));
    /// The oldest Redis with `SET … NX GET`.
    pub const REDIS_7_0: Self = Self::new(Product::Redis, (7, 0, 15));
    /// Has no `SET … NX GET`.
    pub const REDIS_6_2: Self = Self::new(Product::Redis, (6, 2, 5));

    const fn new(product: Product, number: (u32, u32, u32)) -> Self {
        Self { product, number }
    }

    /// Parses the `server` and the `version` of a reply to HELLO.
    pub fn parse(server: &str, version: &str) -> Option<Self> {
        let product = match server {
            "redis" => Product::Redis,
            "valkey" => Product::Valkey,
            _ => return None,
        };
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        let number = (numbers.next()??, numbers.next()??, numbers.next()??);
        Some(Self::new(product, number))
    }

    /// The `server` of a reply to HELLO.
    pub(super) fn name(self) -> &'static str {
        match self.product {
            Product::Redis => "redis",
            Product::Valkey => "valkey",
        }
    }

    /// From 7.2, floats are formatted with as few digits as possible. Older versions use 17.
    pub(super) fn writes_shortest_floats(self) -> bool {
        self.number >= (7, 2, 0)
    }

    /// Versions before 7.0 reject `SET … NX GET`, and word some errors differently.
    pub(super) fn is_before_7(self) -> bool {
        self.number < (7, 0, 0)
    }
}

impl Default for Version {
    fn default() -> Self {
        Self::VALKEY_9_1
    }
}

/// The `version` of a reply to HELLO.
impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor, patch) = self.number;
        write!(f, "{major}.{minor}.{patch}")
    }
}
