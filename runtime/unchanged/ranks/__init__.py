"""What the ranks of an unchanged script tell each other, beside the rounds of a core method."""
