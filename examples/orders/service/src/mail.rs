//! A simulated email provider.

use std::time::Duration;

use crate::ShopError;

/// The customer of this order has mistyped their address.
pub const ORDER_WITHOUT_MAILBOX: u64 = 99_999;

/// How long the provider takes to send an email.
const SENDING: Duration = Duration::from_millis(50);

/// Sends an email to the customer of an order.
///
/// # Errors
/// Returns [`ShopError::NoMailbox`] for [`ORDER_WITHOUT_MAILBOX`].
pub async fn send(order: u64, text: &str) -> Result<(), ShopError> {
    tokio::time::sleep(SENDING).await;
    if order == ORDER_WITHOUT_MAILBOX {
        return Err(ShopError::NoMailbox { id: order });
    }
    println!("mail for order {order}: {text}");
    Ok(())
}
