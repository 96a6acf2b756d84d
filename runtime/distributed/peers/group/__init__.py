"""The process group of all ranks that an unchanged script has under ``offbeat launch --ddp``."""
