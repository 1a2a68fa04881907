//! An HTTP service over functions that are locked for each order.
//!
//! `cargo run -p orders`, then in two other terminals, at the same time:
//! `curl -i -X POST http://127.0.0.1:3000/orders/7/ship`
//!
//! `LOCK_URL=redis://127.0.0.1:6379` lets several processes share the locks; `ORDERS_ADDRESS` is
//! where to listen (`127.0.0.1:3000` unless set).

use std::error::Error;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    orders::serve(orders::routes()).await
}
