string phase
float64 resistance
