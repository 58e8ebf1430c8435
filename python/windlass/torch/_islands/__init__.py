"""Makes several processes, which train one model with DDP or FSDP2, act as one worker."""
