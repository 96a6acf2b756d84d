"""Transport routes: direct connections, and two alternatives for machines with no open port."""
