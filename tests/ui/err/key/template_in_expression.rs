//! errors: 4

use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = format!("{_shop}:order:<_id>"))]
async fn formatted(_shop: &str, _id: u64) -> Result<(), LockError> {
    Ok(())
}

macro_rules! prefixed {
    ($template:expr) => {
        #[distributed_lock(key = ["shop", concat!("shop:", $template)])]
        async fn prefixed(_order: (u64,)) -> Result<(), LockError> {
            Ok(())
        }
    };
}

prefixed!(r"order:<_order.0>");

#[async_trait::async_trait]
trait Shop {
    #[distributed_lock(key = String::from("shop:<self.id()>"))]
    async fn close(&self) -> Result<(), LockError> {
        Ok(())
    }

    #[distributed_lock(key = concat!("order:", "<_id>"))]
    async fn ship(&self, (_id, _): (u64, u8)) -> Result<(), LockError> {
        Ok(())
    }
}

fn main() {}
