//! Charges for an order and has it shipped. Sends a receipt once it is on its way, or refunds it after three days.

use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

const THREE_DAYS: Duration = Duration::from_secs(3 * 86_400);

#[derive(Deserialize, Serialize)]
struct Order {
    id: u64,
    email: String,
    total_price: String,
}

struct Checkout;

forebay_sdk::export!(Checkout);

impl Connector for Checkout {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let order: Order = ctx.event().json()?;
        let payments = ctx.destination("payments");
        let charge: Value = payments.post("/charges").json(&order).await?.json()?;
        ctx.destination("warehouse").post("/shipments").json(&order).await?;

        let shipped = ctx.wait_for("shipped", order.id.to_string());
        if shipped.timeout(THREE_DAYS).await?.is_none() {
            payments.post("/refunds").json(&charge).await?;
            return ctx.set_result(&"refunded");
        }
        ctx.destination("mail").post("/receipts").json(&charge).await?;
        ctx.set_result(&"shipped")
    }
}
