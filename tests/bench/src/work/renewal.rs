//! Holds many leases, and counts those whose renewal is late.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use lock_runtime::LockGuard;

use super::warnings::{Warnings, counted};
use super::{on_tasks, ready};
use crate::clients::{manager, name};
use crate::protocol::{Outcome, Task, Workload};

/// The number of tasks that acquire.
const ACQUIRE: u32 = 256;
