"""`fit`, `spread`, prediction and export."""
