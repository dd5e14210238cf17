"""The loss and the speed that a site reports, and the status that an observer makes of them."""
